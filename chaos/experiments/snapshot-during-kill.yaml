title: control-plane replicas are killed while they write and receive a snapshot
description: >-
  Every replica writes a snapshot and deletes its log. The leader is killed while it writes the next snapshot, and
  must start again with the incomplete file. Then a follower is stopped while the others delete their log, so it must
  receive a snapshot when it returns. It is killed during the transfer, and resumes it afterwards. Incomplete files on
  the disks prove both moments.
tags: [set, replica, recovery]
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
    name: every replica writes a snapshot and deletes its log
    provider:
      type: python
      module: chaos.ctk.actions
      func: snapshot_cut
  - type: action
    name: kill -9 of the leader while it writes a snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill_cutting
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
    pauses:
      after: 1
  - type: action
    name: restart
    provider:
      type: python
      module: chaos.ctk.actions
      func: heal
      arguments:
        fault: kill-cutting
  - type: probe
    name: it has caught up
    provider:
      type: python
      module: chaos.ctk.probes
      func: replicas_whole
      arguments:
        within_s: 45
  - type: action
    name: kill -9 of a follower while it receives a snapshot
    provider:
      type: python
      module: chaos.ctk.actions
      func: kill_receiving
      arguments:
        target: follower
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
    budgets: {write_gap_s: 2.0}
    proves: [snapshot-cut-at-kill, snapshot-received-at-kill]
    replicas_min: 3
