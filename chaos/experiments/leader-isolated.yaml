title: the leader is cut off from the other replicas only
description: >-
  The links between the leader and the other replicas fail in both directions, but agents and clients still reach the
  leader. It must not return stale data, and must end its watches. Clients must find the new leader when the old one
  fails their requests.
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
    name: cut the leader off from its peers
    provider:
      type: python
      module: chaos.ctk.actions
      func: partition
      arguments:
        target: leader
        others: replicas
  - type: probe
    name: another replica leads
    provider:
      type: python
      module: chaos.ctk.probes
      func: new_leader
      arguments:
        within_s: 10
    pauses:
      after: 8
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
    budgets: {write_gap_s: 4.0, leader_s: 3.0, leases_failed: 20}
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}}
