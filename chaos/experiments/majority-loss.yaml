title: a majority of the control-plane replicas is killed
description: >-
  kill -9 of a majority. No write may be acknowledged until the majority is back. Pods continue to run, and the
  Service answers. Afterwards, every acknowledged write is still there.
tags: [set, replica]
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
    name: kill -9 of a majority
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill
      arguments:
        target: majority
  - type: probe
    name: no write is acknowledged
    tolerance: true
    provider:
      type: python
      module: chaos.ctk.probes
      func: no_write_acknowledged
    pauses:
      after: 1
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
  - type: action
    name: restart the replicas
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
  - type: probe
    name: writes continue
    provider:
      type: python
      module: chaos.ctk.probes
      func: writes_go_on
      arguments:
        within_s: 15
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
    budgets: {downtime: true, converged_s: 20}
    allow-quorum-loss: true
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckNoMajority}
      - {alert: QuarterdeckNoLeader}
      - {alert: QuarterdeckReplicaDown, labels: {replica: $victim}}
