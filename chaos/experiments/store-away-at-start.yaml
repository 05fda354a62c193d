title: control-plane replicas start while the external etcd is down
description: >-
  All members of etcd are killed, and all replicas restart. They wait until etcd is back, and no pod restarts.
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
    name: kill -9 of etcd-1
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: etcd-1}}
  - type: action
    name: kill -9 of etcd-2
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: etcd-2}}
  - type: action
    name: kill -9 of etcd-3
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: etcd-3}}
  - type: action
    name: restart all replicas
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: all-replicas, for_s: 1}}
    pauses: {after: 12}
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
      - {alert: QuarterdeckNoMajority, optional: true}
      - {alert: QuarterdeckNoLeader, optional: true}
      - {alert: QuarterdeckProblem, labels: {cause: etcd_member_down}, optional: true}
