title: the machine that holds the address is cut off from the others
description: >-
  Clients reach both sides of the partition, and each side may take the address. After the partition has healed,
  exactly one machine has the address within the budget, and the clients reach that machine.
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
    name: cut the machine off
    provider:
      type: python
      module: chaos.ctk.actions
      func: machine_partition
      arguments: {target: address-holder, for_s: 4}
  - type: probe
    name: one machine has the address
    provider:
      type: python
      module: chaos.ctk.probes
      func: one_address_holder
      arguments: {within_s: 10}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch, paths]
    budgets:
      downtime: true  # the gaps of the API are not the subject here
      address_settled_s: 2
      address_gap_s: 1.5
