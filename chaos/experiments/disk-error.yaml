title: fsync fails on a follower
description: >-
  Every fsync of a follower's log fails with EIO for three seconds. The follower stops serving while the others
  continue, and then recovers from the data on its disk.
tags: [disk]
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
    name: fsync fails
    provider:
      type: python
      module: chaos.ctk.actions
      func: disk_error
      arguments:
        target: follower
        for_s: 3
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
    budgets: {write_gap_s: 1.5}
    replicas_min: 3
    alerts:
      - {alert: QuarterdeckDiskRefuses, labels: {replica: $victim}, optional: true}
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}, optional: true}
