title: a program floods the etcd API
description: >-
  One user reads 2 MB from each of 600 connections, and then writes large values from as many. It repeats refused
  calls at once. Other clients of the etcd API and of the Kubernetes API do not notice.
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
    provider: {type: python, module: chaos.ctk.actions, func: tenant, arguments: {keys: 1000}}
  - type: action
    name: flood with ranges
    provider:
      type: python
      module: chaos.ctk.actions
      func: flood
      arguments: {requests: etcd-range, clients: 600, for_s: 8}
  - type: action
    name: flood with writes
    provider:
      type: python
      module: chaos.ctk.actions
      func: flood
      arguments: {requests: etcd-put, clients: 600, for_s: 4}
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
    workload: [kv, txn, watch, lease, http, api]
    proves: [load-under-fault]
    replicas_min: 3
