title: the leader is cut off from the other replicas and its clients
description: >-
  The leader is cut off from everything, also agents and clients, for four seconds. The majority elects a new leader
  and continues. The old leader acknowledges no write, serves no stale read, and becomes a follower when the links are
  back.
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
    name: the leader is cut off
    provider:
      type: python
      module: chaos.ctk.actions
      func: partition
      arguments:
        target: leader
        others: replicas,nodes,clients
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
    budgets: {write_gap_s: 4.0, leader_s: 3.0, leases_failed: 20}
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}, optional: true}
