title: the external etcd hangs
description: >-
  The members of etcd freeze one after the other, and keep their connections open. The control-plane replicas continue
  when etcd does.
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
    name: freeze etcd-1
    provider: {type: python, module: chaos.ctk.actions, func: pause, arguments: {target: etcd-1}}
    pauses: {after: 4}
  - type: action
    name: freeze etcd-2
    provider: {type: python, module: chaos.ctk.actions, func: pause, arguments: {target: etcd-2}}
    pauses: {after: 4}
  - type: action
    name: freeze etcd-3
    provider: {type: python, module: chaos.ctk.actions, func: pause, arguments: {target: etcd-3}}
    pauses: {after: 4}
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
