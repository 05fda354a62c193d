title: random faults of every kind, under load
description: >-
  A seed chooses the faults, two at a time: killed and paused control-plane replicas, managers and agents, failed
  machines, drained nodes, compactions, full, failing and corrupted disks, wrong clocks, lack of processor time and
  memory, and cut or slow links where possible. They never cost the majority. No acknowledged write may be lost, and the
  cluster must be healthy at the end.
tags: [set, random]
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
    name: random faults, two at a time
    provider:
      type: python
      module: chaos.ctk.actions
      func: random_faults
      arguments:
        duration_s: 45
        every_s: [1, 4]
        at_most: 2
        faults:
          - {fault: kill, target: replica, for_s: [1, 4], weight: 3}
          - {fault: pause, target: replica, for_s: [0.5, 3], weight: 2}
          - {fault: stop, target: leader, for_s: [0.5, 2]}
          - {fault: node-death, target: node, for_s: [4, 8]}
          - {fault: kill, target: node, for_s: [0.3, 1]}
          - {fault: kill-manager, target: manager, for_s: 0, optional: true}
          - {fault: pause-manager, target: manager, for_s: [1, 6], optional: true}
          - {fault: drain, target: node, for_s: [3, 6]}
          - {fault: compact, params: {keep: 2000}, for_s: 0}
          - {fault: partition, target: replica, params: {others: replicas}, for_s: [0.5, 3], weight: 2, optional: true}
          - {fault: partition, target: replica, params: {others: replicas, direction: to}, for_s: [0.5, 3], optional: true}
          - {fault: flapping, target: replica, params: {others: replicas}, for_s: [2, 5], optional: true}
          - {fault: loss, target: replica, params: {others: replicas, percent: 20}, for_s: [1, 4], optional: true}
          - {fault: latency, target: replica, params: {others: replicas}, for_s: [1, 4], optional: true}
          - {fault: reset, target: replica, params: {others: replicas}, for_s: 0, optional: true}
          - {fault: disk-full, target: replica, for_s: [1, 3], optional: true}
          - {fault: disk-error, target: replica, for_s: [1, 3], optional: true}
          - {fault: disk-error, target: replica, params: {errno: ENOSPC, at: write}, for_s: [1, 3], optional: true}
          - {fault: lose-unsynced, target: replica, for_s: [0.5, 2], optional: true}
          - {fault: tear, target: replica, for_s: [0.5, 2], optional: true}
          - {fault: clock-step, target: replica, params: {step_s: 3600}, for_s: [1, 4], optional: true}
          - {fault: clock-step, target: replica, params: {step_s: -3600}, for_s: [1, 4], optional: true}
          - {fault: clock-skew, target: replica, params: {rate: 2}, for_s: [2, 5], optional: true}
          - {fault: cpu-throttle, target: replica, params: {percent: 5}, for_s: [1, 3], optional: true}
          - {fault: memory-pressure, params: {mib: 256}, for_s: [2, 5], optional: true}
rollbacks:
  - type: action
    name: undo the remaining faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
extensions:
  - name: quarterdeck
    budgets: {write_gap_s: 4.0, requests_failed: null, converged_s: 45, leases_failed: 60}
    proves: [faults-overlap]
    workload: [kv, txn, watch, lease, lock, http, plain]
    replicas_min: 3
    nodes_min: 3
    alerts:
      - {alert: QuarterdeckNoLeader, labels: {replica: $victim}, optional: true}
      - {alert: QuarterdeckDiskRefuses, labels: {replica: $victim}, optional: true}
