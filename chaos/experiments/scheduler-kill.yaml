title: the scheduler is killed while it binds pods
description: >-
  The Deployment grows to four times its pods. The manager process, which runs the scheduler and the controllers, is
  killed just before the scheduler binds pods to nodes. Its control-plane replica continues to run. The next manager
  finishes the work: no pod is bound twice, and none is missing. As proof, some pods had no node when the next manager
  was appointed.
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
    name: kill -9 of the manager process at its next bind
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill_binding
      arguments:
        target: scheduler
  - type: action
    name: four times the pods
    provider:
      type: python
      module: chaos.ctk.actions
      func: scale
      arguments:
        times: 4
  - type: probe
    name: all pods are Ready
    provider:
      type: python
      module: chaos.ctk.probes
      func: pods_ready
      arguments:
        times: 4
        within_s: 40
  - type: probe
    name: pods without a node at the kill were bound by the next manager
    provider:
      type: python
      module: chaos.ctk.probes
      func: bound_by_next_manager
    pauses:
      after: 1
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
    budgets: {write_gap_s: 0.3, elections: 0}
    proves: [binds-in-flight]
    replicas_min: 3
