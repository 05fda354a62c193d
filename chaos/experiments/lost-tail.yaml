title: the leader loses power between write and fsync
description: >-
  kill -9 of the leader between the write and the fsync of its log. The data without fsync is removed. None of it had
  been acknowledged.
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
    name: power is lost before the fsync
    provider:
      type: python
      module: chaos.ctk.actions
      func: lose_unsynced
      arguments:
        target: leader
  - type: probe
    name: another replica leads
    provider:
      type: python
      module: chaos.ctk.probes
      func: new_leader
      arguments:
        within_s: 10
    pauses:
      after: 1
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
    budgets: {write_gap_s: 2.0, leader_s: 3.0, leases_failed: 20}
    proves: [unsynced-tail]
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
