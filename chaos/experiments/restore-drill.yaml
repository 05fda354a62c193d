title: a practice run of a restore
description: >-
  The same as `disaster`, with the same load, but not part of `make chaos`. After a snapshot, every control-plane
  replica and its disk are lost, and the snapshot is restored in one step. Every object is compared with the snapshot,
  and no pod restarts. `make dr-drill` practises the restore into a running cluster.
tags: [recovery]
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
    name: save a snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: snapshot_save
  - type: action
    name: all replicas and their data are lost
    provider:
      type: python
      module: chaos.ctk.actions
      func: lose_control_plane
  - type: action
    name: restore from the snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: restore
  - type: probe
    name: nodes are Ready
    tolerance: true
    provider:
      type: python
      module: chaos.ctk.probes
      func: nodes_ready
    pauses:
      before: 1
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
    budgets: {downtime: true, first_write_s: 15.0}
    allow-quorum-loss: true
    alerts:
      - {alert: QuarterdeckNoMajority, optional: true}
      - {alert: QuarterdeckNoLeader, optional: true}
