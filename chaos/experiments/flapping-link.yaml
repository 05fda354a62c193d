title: the links of a control-plane replica fail repeatedly
description: >-
  The links between one replica and the others fail and recover about once a second, for eight seconds. There must be
  no repeated elections and no failed write.
tags: [set, network]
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
    name: the leader's links fail repeatedly
    provider:
      type: python
      module: chaos.ctk.actions
      func: flapping
      arguments:
        target: leader
        others: replicas
        for_s: 8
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
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}, optional: true}
