title: the agent of a node with a pod of a StatefulSet is paused
description: >-
  SIGSTOP of an agent for ten seconds, while its pods continue to run. The node is considered dead. There are never
  two pods with the same ordinal of a StatefulSet: its pod is not replaced while it may still run.
tags: [node]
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
    name: SIGSTOP of an agent
    provider:
      type: python
      module: chaos.ctk.actions
      func: pause
      arguments:
        target: busiest-node
        for_s: 10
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
    budgets: {write_gap_s: 1.0, requests_failed: null}
    workload: [kv, watch, http, stateful]
    nodes_min: 2
