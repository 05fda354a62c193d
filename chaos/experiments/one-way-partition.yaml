title: the other replicas receive nothing from the leader
description: >-
  Messages from the leader to the other replicas are lost, but their messages to the leader arrive. The leader must
  step down by itself, and must not depose the next leaders repeatedly.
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
    name: messages from the leader are lost
    provider:
      type: python
      module: chaos.ctk.actions
      func: partition
      arguments:
        target: leader
        others: replicas
        direction: to
  - type: probe
    name: another replica leads
    provider:
      type: python
      module: chaos.ctk.probes
      func: new_leader
      arguments:
        within_s: 10
    pauses:
      after: 3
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
