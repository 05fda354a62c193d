title: a kubelet is cut off from the control plane
description: >-
  Two machines join with kubeadm. The first kubelet loses its connections, so its Lease expires and its pod is
  replaced on the second machine. The kubelet then returns and stops the old pod. The agents' pods are not affected.
tags: [kubelet]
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
    name: two kubelets join
    provider: {type: python, module: chaos.ctk.actions, func: kubelet_add}
  - type: action
    name: a kubelet is cut off from the replicas
    provider: {type: python, module: chaos.ctk.actions, func: kubelet_cut_off}
  - type: probe
    name: the pod is replaced when the Lease has expired, and not earlier
    provider: {type: python, module: chaos.ctk.probes, func: kubelet_pod_replaced}
  - type: action
    name: the kubelet returns
    provider: {type: python, module: chaos.ctk.actions, func: heal, arguments: {fault: kubelet-cut-off}}
  - type: probe
    name: the pod runs only on the other kubelet
    provider: {type: python, module: chaos.ctk.probes, func: kubelet_pod_moved, arguments: {within_s: 120}}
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
    budgets: {replaced_s: 90.0}
    # Kubelets and containerd take processor time from the load. In the usual 2 s, it may write too little for a verdict.
    steady_s: 10
