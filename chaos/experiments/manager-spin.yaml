title: the manager process runs in an endless loop
description: >-
  The process that runs the controllers and the scheduler enters an endless loop just before it binds new pods to
  nodes. Its control-plane replica ends the process, and the leader appoints the manager of another replica within 5 s.
tags: [set, workload, manager]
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
    name: an endless loop at the next bind
    provider:
      type: python
      module: chaos.ctk.actions
      func: spin_binding
      arguments:
        target: manager
  - type: action
    name: twice the pods
    provider:
      type: python
      module: chaos.ctk.actions
      func: scale
      arguments:
        times: 2
  - type: probe
    name: controllers and scheduler work again
    provider:
      type: python
      module: chaos.ctk.probes
      func: controllers_work
      arguments:
        times: 2
        within_s: 20
  - type: probe
    name: all pods are Ready
    provider:
      type: python
      module: chaos.ctk.probes
      func: pods_ready
      arguments:
        times: 2
        within_s: 40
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
    budgets: {write_gap_s: 0.3, controllers_s: 5.0, elections: 0}
    workload: [kv, watch, http, deploy]
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckManagerStalled}
