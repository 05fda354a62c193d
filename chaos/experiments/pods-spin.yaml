title: pods keep all processors busy
description: >-
  Thirty pods that each request 10m of a processor compute without end. No write fails, and no election happens.
tags: [machines]
steady-state-hypothesis:
  title: the control plane serves and the application answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: all_replicas_serve
    - type: probe
      name: the Service answers
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: service_answers
method:
  - type: action
    name: pods compute without end
    provider:
      type: python
      module: chaos.ctk.actions
      func: pods_spin
    pauses: {after: 45}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch]
    budgets:
      write_gap_s: null
      operations_failed: 0
      operations_unknown: 0
      elections: 0
      pods_restarted: null
