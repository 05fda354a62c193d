title: the state of a control-plane replica silently differs
description: >-
  A value in the log of a follower changes, and its checksums stay valid. The leader notices the other state, the
  follower stops, and it is replaced. Clients notice nothing.
tags: [disk, alerts]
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
    name: change a value in the log of a follower
    provider: {type: python, module: chaos.ctk.actions, func: diverge}
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    store: embedded
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckStatesDiffer}
      - {alert: QuarterdeckReplicaDown, labels: {replica: $victim}}
