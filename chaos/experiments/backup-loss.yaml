title: the backup location is lost
description: >-
  The backup location looks unmounted, while writes continue. The reported data at risk grows with the real loss, and
  raises its alert after a minute. When the location is back, the backups catch up without help.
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
    name: enable backups
    provider: {type: python, module: chaos.ctk.actions, func: backups}
    pauses: {after: 3}
  - type: action
    name: the location is lost
    provider: {type: python, module: chaos.ctk.actions, func: backup_loss}
    pauses: {after: 10}
  - type: probe
    name: with Prometheus, the alerts fire
    provider: {type: python, module: chaos.ctk.probes, func: alerts_fire, arguments: {within_s: 75}}
  - type: action
    name: the location is back
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: backup-loss}}
  - type: probe
    name: with Prometheus, the alerts end while backups are still enabled
    provider: {type: python, module: chaos.ctk.probes, func: alerts_end}
    tolerance: true
rollbacks:
  - type: action
    name: undo the remaining faults
    provider: {type: python, module: chaos.ctk.actions, func: heal}
extensions:
  - name: quarterdeck
    alerts:
      - {alert: QuarterdeckArchiveBehind, labels: {survives: data_directories}}
      - {alert: QuarterdeckProblem, labels: {cause: backup_failed, kind: Backup, name: objects}}
