title: the link of a machine is down for five seconds
description: >-
  Each machine has a pod with a volume, a pod of a StatefulSet and a pod without a controller. No other machine could
  take them over, so none of them is ended.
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
    name: start pods that must stay
    provider:
      type: python
      module: chaos.ctk.actions
      func: kept_pods
  - type: action
    name: the link of a follower's machine is down
    provider:
      type: python
      module: chaos.ctk.actions
      func: link_down
      arguments: {target: follower, for_s: 5}
    pauses: {after: 5}
  - type: action
    name: the cluster is whole again
    provider:
      type: python
      module: chaos.ctk.actions
      func: recover
      arguments: {fault: link-down}
  - type: action
    name: the link of the leader's machine is down
    provider:
      type: python
      module: chaos.ctk.actions
      func: link_down
      arguments: {target: leader, for_s: 5}
    pauses: {after: 8}
extensions:
  - name: quarterdeck
    machines: 3
    workload: [kv, watch, paths]
    budgets:
      downtime: true  # the gaps of the API are not the subject here
      kept_pods_ended: 0
