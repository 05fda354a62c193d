title: 500 informers restart at once
description: >-
  As at Reddit on 2024-11-20, a rollout restarts a daemon on every node, and each lists all pods. All of them get
  their list, and other programs do not notice.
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
    provider: {type: python, module: chaos.ctk.actions, func: tenant, arguments: {pods: 200}}
  - type: action
    name: informers watch all pods
    provider: {type: python, module: chaos.ctk.actions, func: crowd, arguments: {of: all-pods, clients: 500}}
  - type: action
    name: restart all informers
    provider: {type: python, module: chaos.ctk.actions, func: disconnect, arguments: {for_s: 1}}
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
      load_recovered_s: 30
      elections: 0
      sessions_lost: 0
      memory_mib: 400
    workload: [kv, watch, http, api]
    proves: [load-under-fault]
    replicas_min: 3
