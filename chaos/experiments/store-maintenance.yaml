title: the external etcd is defragmented and replaces a member
description: >-
  Each member of etcd is defragmented. Then one dies, and an empty member takes its place. Writes continue.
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
    name: defragment
    provider: {type: python, module: chaos.ctk.actions, func: store_defragment}
    pauses: {after: 2}
  - type: action
    name: replace a member
    provider: {type: python, module: chaos.ctk.actions, func: store_member_replace}
    pauses: {after: 3}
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
