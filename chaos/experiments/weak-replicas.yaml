title: all control-plane replicas are replaced with throttled ones
description: >-
  As at Render on 2022-12-08, the control plane moves to machines with too few resources, one replica after the other,
  and then meets a burst of lists. It recovers while it is still throttled, and pods, DNS and the Service are not
  affected. Elections are expected.
tags: [overload]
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
    name: a tenant stores its objects
    provider: {type: python, module: chaos.ctk.actions, func: tenant, arguments: {pods: 100}}
  - type: action
    name: informers watch a few pods each
    provider: {type: python, module: chaos.ctk.actions, func: crowd, arguments: {of: few-pods, clients: 100}}
  - type: action
    name: r1 loses its machine
    provider: {type: python, module: chaos.ctk.actions, func: member_replace, arguments: {target: r1}}
  - type: action
    name: a new r1 joins
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: member-replace}}
  - type: action
    name: the new r1 gets 30 % of a processor
    provider: {type: python, module: chaos.ctk.actions, func: cpu_throttle, arguments: {target: r1, percent: 30}}
  - type: probe
    name: every replica serves before r2 is replaced
    provider: {type: python, module: chaos.ctk.probes, func: replicas_whole, arguments: {within_s: 45}}
  - type: action
    name: r2 loses its machine
    provider: {type: python, module: chaos.ctk.actions, func: member_replace, arguments: {target: r2}}
  - type: action
    name: a new r2 joins
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: member-replace}}
  - type: action
    name: the new r2 gets 30 % of a processor
    provider: {type: python, module: chaos.ctk.actions, func: cpu_throttle, arguments: {target: r2, percent: 30}}
  - type: probe
    name: every replica serves before r3 is replaced
    provider: {type: python, module: chaos.ctk.probes, func: replicas_whole, arguments: {within_s: 45}}
  - type: action
    name: r3 loses its machine
    provider: {type: python, module: chaos.ctk.actions, func: member_replace, arguments: {target: r3}}
  - type: action
    name: a new r3 joins
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: member-replace}}
  - type: action
    name: the new r3 gets 30 % of a processor
    provider: {type: python, module: chaos.ctk.actions, func: cpu_throttle, arguments: {target: r3, percent: 30}}
  - type: action
    name: flood the weak replicas
    provider:
      type: python
      module: chaos.ctk.actions
      func: flood
      arguments: {requests: list, clients: 100, for_s: 5}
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
      write_gap_s: 3.0
      api_p99_s: 3.0
      load_recovered_s: 30
      memory_mib: 400
    workload: [kv, watch, http, api, dns]
    proves: [load-under-fault]
    replicas_min: 3
    cores_min: 4  # an estimate: one for each replica, and one for the clients; two are too few
    store: embedded
