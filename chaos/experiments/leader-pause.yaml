title: the leader is paused for three seconds
description: >-
  SIGSTOP of the leader. Its connections stay open, so the other replicas notice the failure only by a timeout, and
  elect a new leader. The old leader must notice this before it answers requests or revokes leases.
tags: [set, replica]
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
    name: SIGSTOP of the leader
    provider:
      type: python
      module: chaos.ctk.actions
      func: pause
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
      after: 2
  - type: action
    name: the leader continues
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
    budgets: {write_gap_s: 2.5, leader_s: 3.0, leases_failed: 20}
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
