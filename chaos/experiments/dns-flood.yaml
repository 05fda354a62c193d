title: pods flood the DNS server of their node
description: >-
  As at Zalando on 2019-01-07, retries multiply DNS queries. The node's agent keeps its session, its pods keep
  serving, and other lookups are answered.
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
    name: flood the DNS server
    provider:
      type: python
      module: chaos.ctk.actions
      func: dns_flood
      arguments: {target: busiest-node, clients: 500, for_s: 10}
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
