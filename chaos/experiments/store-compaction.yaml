title: the external etcd compacts history that a control-plane replica has not read
description: >-
  A replica is frozen while its watch breaks and etcd compacts. It loads its copy again, and no client reads old data.
tags: [etcd]
steady-state-hypothesis:
  title: the control plane serves and the workload answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: all_replicas_serve}
    - type: probe
      name: the Service answers
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: service_answers}
method:
  - type: action
    name: freeze a follower
    provider: {type: python, module: chaos.ctk.actions, func: pause, arguments: {target: follower}}
    pauses: {after: 1}
  - type: action
    name: kill -9 of etcd's leader
    provider: {type: python, module: chaos.ctk.actions, func: store_leader_kill}
    pauses: {after: 3}
  - type: action
    name: compact
    provider: {type: python, module: chaos.ctk.actions, func: compact, arguments: {keep: 0}}
    pauses: {after: 1}
  - type: action
    name: undo the faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
  - type: probe
    name: every replica serves and has caught up
    provider: {type: python, module: chaos.ctk.probes, func: replicas_whole, arguments: {within_s: 45}}
    pauses: {after: 2}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    budgets: {write_gap_s: 5.0, operations_failed: null}
    workload: [kv, watch, http, txn]
    store: etcd
    replicas_min: 3
