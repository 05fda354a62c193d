title: the wall clock of the leader jumps an hour ahead, then back
description: >-
  The wall clock must not affect leases, elections and deadlines, which use the monotonic clock. It is an hour ahead
  for three seconds, then an hour behind for three seconds.
tags: [set, clock]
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
    name: an hour ahead
    provider:
      type: python
      module: chaos.ctk.actions
      func: clock_step
      arguments:
        target: leader
        step_s: 3600
        for_s: 3
  - type: action
    name: an hour behind
    provider:
      type: python
      module: chaos.ctk.actions
      func: clock_step
      arguments:
        target: leader
        step_s: -3600
        for_s: 3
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
