title: every control-plane replica loses its disk, and a snapshot is restored
description: >-
  After a snapshot, every replica is killed with kill -9 and all data is destroyed. A new control plane starts from
  the snapshot. Agents and pods continue to run. Writes after the snapshot are lost, and are counted.
tags: [set, demo, recovery]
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
    pauses:
      after: 0.5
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
    budgets: {write_gap_s: 15.0}
    allow-quorum-loss: true
    alerts:
      - {alert: QuarterdeckNoMajority, optional: true}
      - {alert: QuarterdeckNoLeader, optional: true}
