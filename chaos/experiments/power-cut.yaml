title: every control-plane replica loses power at once
description: >-
  kill -9 of every replica at the same moment, followed by a restart. Every acknowledged write is on disk. Agents and
  pods continue to run.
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
    name: kill -9 of every replica
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill
      arguments:
        target: all-replicas
    pauses:
      after: 1
  - type: action
    name: power is back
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
    alerts:
      - {alert: QuarterdeckNoMajority, optional: true}
      - {alert: QuarterdeckNoLeader, optional: true}
