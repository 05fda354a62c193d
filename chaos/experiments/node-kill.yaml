title: a machine fails with its pods
description: >-
  kill -9 of an agent and of all processes of its pods, as when a machine fails. Replacement pods are Ready on other
  nodes within the budget, and the node returns without pods.
tags: [set, demo, node]
steady-state-hypothesis:
  title: the control plane serves and the workload answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: all_replicas_serve
    - type: probe
      name: a write is acknowledged and read back
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: write_acknowledged
    - type: probe
      name: the Service answers
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: service_answers
method:
  - type: action
    name: a machine fails
    provider:
      type: python
      module: chaos.ctk.actions
      func: node_death
      arguments:
        target: busiest-node
  - type: probe
    name: the pods are Ready on other nodes
    provider:
      type: python
      module: chaos.ctk.probes
      func: pods_ready_elsewhere
      arguments:
        within_s: 30
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
  - type: action
    name: undo the faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
  - type: probe
    name: every replica serves and has caught up
    provider:
      type: python
      module: chaos.ctk.probes
      func: replicas_whole
      arguments:
        within_s: 45
rollbacks:
  - type: action
    name: undo the remaining faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
extensions:
  - name: quarterdeck
    budgets: {write_gap_s: 1.0, replaced_s: 10.0}
    nodes_min: 2
    alerts:
      - {alert: QuarterdeckProblem, labels: {cause: node_not_ready, kind: Node, name: $victim}}
