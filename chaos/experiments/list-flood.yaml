title: one account lists all pods, and the administrator deletes it
description: >-
  As at OpenAI on 2024-12-11, a program makes requests whose cost grows with the cluster. DNS keeps answering, and the
  administrator can delete the account during the flood.
tags: [set, overload]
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
    provider: {type: python, module: chaos.ctk.actions, func: tenant, arguments: {pods: 1000}}
  - type: action
    name: flood the API with lists
    provider: {type: python, module: chaos.ctk.actions, func: flood, arguments: {requests: list, clients: 1200}}
    pauses: {after: 10}
  - type: action
    name: the administrator deletes the account
    provider: {type: python, module: chaos.ctk.actions, func: delete_noisy_account}
  - type: action
    name: end the flood
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: flood}}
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
      load_recovered_s: 5
      elections: 0
      sessions_lost: 0
      memory_mib: 400
    workload: [kv, watch, http, api, dns]
    proves: [load-under-fault]
    replicas_min: 3
