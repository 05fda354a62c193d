title: two controllers undo each other's writes
description: >-
  As in kubernetes#24433, two controllers with 20 workers each want different contents in the same objects, and never
  pause. Informers receive every change. The control-plane replicas' memory stays bounded.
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
    provider: {type: python, module: chaos.ctk.actions, func: tenant}
  - type: action
    name: informers watch the objects
    provider: {type: python, module: chaos.ctk.actions, func: crowd, arguments: {of: configmaps, clients: 10}}
  - type: action
    name: two controllers fight
    provider:
      type: python
      module: chaos.ctk.actions
      func: flood
      arguments: {requests: fight, clients: 40, for_s: 15}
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
      api_p99_s: 1.0
      load_recovered_s: 10
      elections: 0
      sessions_lost: 0
      memory_mib: 400
    workload: [kv, watch, http, api]
    proves: [load-under-fault]
    replicas_min: 3
