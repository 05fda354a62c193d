title: a minority of the control-plane replicas is killed
description: >-
  kill -9 of as many replicas as may fail at once. The others continue without a failed write, and the killed ones
  catch up afterwards.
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
    name: kill -9 of a minority
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill
      arguments:
        target: minority
  - type: probe
    name: writes continue
    provider:
      type: python
      module: chaos.ctk.probes
      func: writes_go_on
      arguments:
        within_s: 5
    pauses:
      after: 2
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
    budgets: {write_gap_s: 1.0}
    replicas_min: 3
