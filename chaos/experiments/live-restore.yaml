title: snapshots are restored while clients hold locks and wait for them
description: >-
  Twice, a snapshot is saved and then restored into the running cluster. Clients stay connected. Their watches must end,
  and every lock must find holders again, although the restore brings back keys that their owners had released.
tags: [recovery]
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
    name: save a snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: snapshot_save
    pauses:
      after: 1
  - type: action
    name: restore it into the running cluster
    provider:
      type: python
      module: chaos.ctk.actions
      func: restore_live
    pauses:
      after: 12
  - type: action
    name: save another snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: snapshot_save
    pauses:
      after: 1
  - type: action
    name: restore that one
    provider:
      type: python
      module: chaos.ctk.actions
      func: restore_live
    pauses:
      after: 12
rollbacks:
  - type: action
    name: undo the remaining faults
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
extensions:
  - name: quarterdeck
    workload: [kv, watch, http, txn, lease, lock]
