title: a cluster is upgraded from the newest release to this version
description: >-
  First, agents and control-plane replicas are restarted one by one as the newest release. Then a rolling update
  replaces every pod of the Deployment, and the cluster is upgraded: every replica, then every agent, is shut down and
  started as this version, while pods continue to run. No request and no write may fail. The release's code comes from
  this project's git history.
tags: [set, upgrade]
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
    name: agents run the newest release
    provider:
      type: python
      module: chaos.ctk.actions
      func: rolling_restart
      arguments:
        target: all-nodes
        release: newest
  - type: action
    name: replicas run the newest release
    provider:
      type: python
      module: chaos.ctk.actions
      func: rolling_restart
      arguments:
        target: all-replicas
        release: newest
    pauses:
      before: 1
  - type: action
    name: replace every pod
    provider:
      type: python
      module: chaos.ctk.actions
      func: rollout
    pauses:
      before: 1
  - type: action
    name: replicas and agents are upgraded in turn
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
    budgets: {write_gap_s: 1.0, pods_restarted: null}
    proves: [load-under-fault]
    replicas_min: 3
