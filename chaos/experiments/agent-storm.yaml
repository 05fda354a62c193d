title: 600 of 1,000 agents return together
description: >-
  As at Datadog on 2023-03-08, 60 % of the nodes lose their connections. Here they all return at once. The other
  agents keep their sessions, and no pod is replaced.
tags: [node, overload]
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
    name: simulated agents join
    provider: {type: python, module: chaos.ctk.actions, func: crowd, arguments: {of: agents, clients: 1000}}
  - type: action
    name: cut off 60 % of the agents
    provider: {type: python, module: chaos.ctk.actions, func: disconnect, arguments: {percent: 60, for_s: 10}}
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
    cores_min: 4  # an estimate: one for each replica, and one for the clients; two leave little reserve
