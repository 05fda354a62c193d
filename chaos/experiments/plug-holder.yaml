title: the plug of the machine that holds the address is pulled
description: >-
  One of three machines falls silent, and sends no RST and no ICMP. The published addresses answer again within the
  budget, and the survivors stop sending to its pod. Kept connections to that pod are reset, also if the client only
  waits. Then the machine boots again.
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
  - type: probe
    name: clients keep connections to every pod
    provider:
      type: python
      module: chaos.ctk.probes
      func: connections_kept
  - type: action
    name: pull the plug
    provider:
      type: python
      module: chaos.ctk.actions
      func: pull_plug
      arguments: {target: address-holder}
  - type: probe
    name: the connections to the dead pod end
    provider:
      type: python
      module: chaos.ctk.probes
      func: connections_ended
      arguments: {within_s: 12}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch, paths, kept]
    budgets:
      downtime: true  # the gaps of the API are not the subject here
      address_gap_s: 1.5
      service_failed: 2
      ingress_failed: 0
      reset_s: 10
