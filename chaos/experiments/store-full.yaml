title: the external etcd is full
description: >-
  etcd refuses writes and leases, and a control-plane replica restarts meanwhile. Reads continue, and so do writes after
  the alarm.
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
    name: raise the alarm
    provider: {type: python, module: chaos.ctk.actions, func: store_full}
    pauses: {after: 2}
  - type: action
    name: restart a follower
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: follower, for_s: 1}}
    pauses: {after: 8}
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
    budgets: {downtime: true, converged_s: 20}
    allow-quorum-loss: true
    workload: [kv, watch, http, txn]
    store: etcd
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckProblem, labels: {cause: etcd_full}, optional: true}
