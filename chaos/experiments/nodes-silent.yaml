title: all agents fall silent at once
description: >-
  Every agent is paused, as if the network between the nodes and the control plane had failed. No pod is evicted,
  because there is no node left for it.
tags: [node, alerts]
steady-state-hypothesis:
  title: the control plane serves and the workload answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: all_replicas_serve}
    - type: probe
      name: the Service answers
      tolerance: true
      provider: {type: python, module: chaos.ctk.probes, func: service_answers}
method:
  - type: action
    name: pause every agent
    provider: {type: python, module: chaos.ctk.actions, func: pause, arguments: {target: all-nodes}}
    pauses: {after: 10}
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    workload: [kv, watch]
    nodes_min: 2
    alerts:
      - {alert: QuarterdeckNodesSilent}
