title: a control-plane replica dies under 5,000 watches
description: >-
  As at Palark in 2023, the clients of a dead API server list again at the other servers, which must survive that.
  Only the agents of the dead replica lose their sessions.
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
    provider: {type: python, module: chaos.ctk.actions, func: tenant, arguments: {pods: 1000}}
  - type: action
    name: informers watch a few pods each
    provider: {type: python, module: chaos.ctk.actions, func: crowd, arguments: {of: few-pods, clients: 5000}}
  - type: action
    name: kill -9 of a follower
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: follower}}
  - type: probe
    name: all clients are served as before
    provider: {type: python, module: chaos.ctk.probes, func: load_recovers}
  - type: action
    name: start the replica again
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: kill}}
  - type: probe
    name: every replica serves and has caught up
    provider: {type: python, module: chaos.ctk.probes, func: replicas_whole, arguments: {within_s: 45}}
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
      sessions_lost: 1
      memory_mib: 400
    workload: [kv, watch, http, api]
    proves: [load-under-fault]
    replicas_min: 3
    cores_min: 4  # an estimate: one for each replica, and one for the clients; on two, it fails at times
