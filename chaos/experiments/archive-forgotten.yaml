title: the leader runs without its archive
description: >-
  The leader is restarted without --archive, which the other replicas have, and leads again. Clients notice nothing,
  so an alert must say that nothing is archived.
tags: [recovery, alerts]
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
    name: restart the leader without --archive
    provider: {type: python, module: chaos.ctk.actions, func: no_archive}
    pauses: {after: 2}
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckLeaderDoesNotArchive}
