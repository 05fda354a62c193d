title: Prometheus starts while every control-plane replica is down
description: >-
  kill -9 of every replica, and then Prometheus starts again without data, as after a power cut of the whole site. It
  discovers no target, and must raise an alert nevertheless.
tags: [replica, alerts]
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
    name: kill -9 of every replica
    provider: {type: python, module: chaos.ctk.actions, func: kill, arguments: {target: all-replicas}}
  - type: action
    name: restart Prometheus
    provider: {type: python, module: chaos.ctk.actions, func: prometheus_restart}
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    budgets: {downtime: true, converged_s: 20}
    allow-quorum-loss: true
    alerts:
      - {alert: QuarterdeckNoReplicaFound}
      - {alert: QuarterdeckNoMajority, optional: true}
      - {alert: QuarterdeckNoLeader, optional: true}
