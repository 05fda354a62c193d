title: the disk of the leader is full
description: >-
  The leader cannot write any more and acknowledges nothing from then on. Another replica takes over. The old leader
  recovers without help when there is space again.
tags: [set, disk]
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
    name: the disk of the leader is full
    provider:
      type: python
      module: chaos.ctk.actions
      func: disk_full
      arguments:
        target: leader
  - type: probe
    name: writes continue
    provider:
      type: python
      module: chaos.ctk.probes
      func: writes_go_on
      arguments:
        within_s: 10
    pauses:
      after: 3
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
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
    budgets: {write_gap_s: 4.0, leases_failed: 20}
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckDiskRefuses, labels: {replica: $victim}}
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}, optional: true}
      - {alert: QuarterdeckProblem, labels: {cause: disk_full, name: $victim}, optional: true}
