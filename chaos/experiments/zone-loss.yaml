title: a whole zone fails at once
description: >-
  A control-plane replica, the agents of its zone and all their pods are killed at the same moment, like a rack without
  power. Writes continue, the pods are replaced in other zones, and the zone comes back.
tags: [set, node, replica]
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
    name: a zone is lost
    provider:
      type: python
      module: chaos.ctk.actions
      func: zone_loss
      arguments:
        target: zone-of-pod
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
    budgets: {write_gap_s: 1.5, replaced_s: 12.0}
    replicas_min: 3
    nodes_min: 3
