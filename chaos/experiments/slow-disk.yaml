title: every sync of the leader's log takes 500 ms
description: >-
  As at Render in Frankfurt, the disk of one member is slow. The leader hands over leadership, so that only the clients
  of the slow replica still wait for its disk.
tags: [disk, overload]
steady-state-hypothesis:
  title: the control plane serves and the workload answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: all_replicas_serve}
    - type: probe
      name: a write is acknowledged and read back
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: write_acknowledged}
    - type: probe
      name: the Service answers
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: service_answers}
method:
  - type: action
    name: delay the leader's syncs
    provider: {type: python, module: chaos.ctk.actions, func: disk_delay, arguments: {target: leader, ms: 500}}
  - type: probe
    name: another replica leads
    provider: {type: python, module: chaos.ctk.probes, func: new_leader, arguments: {within_s: 30}}
    pauses: {after: 3}
  - type: action
    name: the disk is fast again
    provider: {type: python, module: chaos.ctk.actions, func: heal}
  - type: probe
    name: all clients are served as before
    provider: {type: python, module: chaos.ctk.probes, func: load_recovers}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    budgets:
      write_gap_s: 2.0
      leader_s: 15
      api_p99_s: 3.0
      load_recovered_s: 5
      elections: 1
      sessions_lost: 0
      memory_mib: 400
    workload: [kv, watch, http, api]
    proves: [load-under-fault]
    replicas_min: 3
    store: embedded
