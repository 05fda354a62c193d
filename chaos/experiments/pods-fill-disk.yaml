title: pods fill the disks of all machines
description: >-
  A pod on each machine writes 50 MB a second to an emptyDir, on the disk of 1 GiB that the control-plane replica uses
  too. No write fails, no election happens, and the pods can be deleted.
tags: [machines]
steady-state-hypothesis:
  title: the control plane serves and the application answers
  probes:
    - type: probe
      name: every replica serves
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: all_replicas_serve
    - type: probe
      name: the Service answers
      tolerance: true
      provider:
        type: python
        module: chaos.ctk.probes
        func: service_answers
method:
  - type: action
    name: pods write without end
    provider:
      type: python
      module: chaos.ctk.actions
      func: pods_fill_disk
    pauses: {after: 40}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch]
    budgets:
      write_gap_s: null
      operations_failed: 0
      operations_unknown: 0
      elections: 0
      pods_restarted: null
