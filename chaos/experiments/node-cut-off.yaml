title: a machine is cut off from the control plane
description: >-
  The agent of a node and its pods run, but reach no control-plane replica. The node is considered dead, and its pods
  are replaced on other nodes. When the links are back, the original pods stay, and their replacements go.
tags: [network, node]
steady-state-hypothesis:
  title: the control plane serves and the workload answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: all_replicas_serve
    - type: probe
      name: a write is acknowledged and read back
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: write_acknowledged
    - type: probe
      name: the Service answers
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: service_answers
method:
  - type: action
    name: a node is cut off
    provider:
      type: python
      module: chaos.ctk.actions
      func: partition
      arguments:
        target: busiest-node
        others: replicas
  - type: probe
    name: the pods are Ready on other nodes
    provider:
      type: python
      module: chaos.ctk.probes
      func: pods_ready_elsewhere
      arguments:
        within_s: 30
  - type: action
    name: undo the faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
  - type: probe
    name: every replica serves and has caught up
    provider:
      type: python
      module: chaos.ctk.probes
      func: replicas_whole
      arguments:
        within_s: 45
rollbacks:
  - type: action
    name: undo the remaining faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
extensions:
  - name: quarterdeck
    budgets: {write_gap_s: 1.5, replaced_s: 12.0, requests_failed: null}
    nodes_min: 2
