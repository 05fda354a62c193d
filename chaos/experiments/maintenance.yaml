title: a rollout, a drain and a clean stop of a machine
description: >-
  The pods have no preStop hook, and end at once on SIGTERM. No new connection fails while they are replaced, while a
  machine is drained, or while the machine that holds the address shuts down and boots again.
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
    name: replace every pod
    provider:
      type: python
      module: chaos.ctk.actions
      func: rollout
    pauses: {after: 2}
  - type: action
    name: the cluster is whole again
    provider:
      type: python
      module: chaos.ctk.actions
      func: recover
  - type: action
    name: drain a machine
    provider:
      type: python
      module: chaos.ctk.actions
      func: drain
      arguments: {target: address-holder}
    pauses: {after: 2}
  - type: action
    name: the cluster is whole again
    provider:
      type: python
      module: chaos.ctk.actions
      func: recover
  - type: action
    name: shut a machine down
    provider:
      type: python
      module: chaos.ctk.actions
      func: shutdown
      arguments: {target: address-holder, for_s: 4}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch, paths]
    budgets:
      downtime: true  # the gaps of the API are not the subject here
      paths_failed: 0
