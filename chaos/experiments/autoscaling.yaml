title: requests rise fivefold and fall again, and pods and nodes follow
description: >-
  An application whose 3 pods answer at most 30 requests per second gets 10 per second, then 50, and then 10 again.
  Its HorizontalPodAutoscaler adds pods, and the node group adds nodes for them. The leader is killed while pods wait
  for these nodes. No request fails, the latency recovers under the high load, and the cluster returns to its first
  size. With QD_CHAOS_AUTOSCALER=off in the environment, the application has no autoscaler, and the experiment fails.
tags: [demo, workload]
configuration:
  autoscaler: {type: env, key: QD_CHAOS_AUTOSCALER, default: "on"}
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
    name: deploy the application, and let the node group grow
    provider:
      type: python
      module: chaos.ctk.actions
      func: autoscaled_app
      arguments:
        autoscaler: ${autoscaler}
  - type: action
    name: the usual load
    provider:
      type: python
      module: chaos.ctk.actions
      func: request_rate
      arguments:
        per_s: 10
    pauses:
      after: 6
  - type: action
    name: five times the load
    provider:
      type: python
      module: chaos.ctk.actions
      func: request_rate
      arguments:
        per_s: 50
  - type: probe
    name: new pods wait for a node
    provider:
      type: python
      module: chaos.ctk.probes
      func: pods_wait_for_nodes
      arguments:
        within_s: 40
  - type: action
    name: kill -9 of the leader
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill
      arguments:
        target: leader
  - type: probe
    name: another replica leads
    provider:
      type: python
      module: chaos.ctk.probes
      func: new_leader
      arguments:
        within_s: 10
  - type: probe
    name: the latency recovers
    provider:
      type: python
      module: chaos.ctk.probes
      func: latency_recovers
      arguments:
        within_s: 60
        latency_s: 1.0
  - type: action
    name: the usual load again
    provider:
      type: python
      module: chaos.ctk.actions
      func: request_rate
      arguments:
        per_s: 10
    pauses:
      after: 1
  - type: action
    name: start the killed replica
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
      arguments:
        fault: kill
  - type: probe
    name: the added pods and nodes go away
    provider:
      type: python
      module: chaos.ctk.probes
      func: first_size_again
      arguments:
        within_s: 90
    pauses:
      after: 2
rollbacks:
  - type: action
    name: end the requests
    provider:
      type: python
      module: chaos.ctk.actions
      func: request_rate
      arguments:
        per_s: 0
  - type: action
    name: undo the remaining faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
extensions:
  - name: quarterdeck
    workload: [kv, watch, http, demand]
    budgets: {write_gap_s: 1.0, leader_s: 5.0, demand_latency_s: 1.0, demand_recovered_s: 60}
    replicas_min: 3
