title: the plugs of two of three machines are pulled
description: >-
  The cluster loses its majority, and the machine that holds the address. The survivor takes the address, and sends
  all requests to its own pod.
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
    name: pull two plugs
    provider:
      type: python
      module: chaos.ctk.actions
      func: pull_plug
      arguments: {target: majority-with-holder, for_s: 12}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch, paths]
    allow-quorum-loss: true
    budgets:
      downtime: true  # the gaps of the API are not the subject here
      failing_s: 3
