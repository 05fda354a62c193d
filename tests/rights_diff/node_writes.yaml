# Valid writes of the node n1, by title: the method, the URL and the body. A PATCH is a merge patch.
own label: [PATCH, /api/v1/nodes/n1, {metadata: {labels: {rack: a, node.kubernetes.io/pool: a}}}]
role label: [PATCH, /api/v1/nodes/n1, {metadata: {labels: {node-role.kubernetes.io/control-plane: ""}}}]
role label with the status: [PATCH, /api/v1/nodes/n1/status, {metadata: {labels: {node-role.kubernetes.io/etcd: ""}}}]
restricted label: [PATCH, /api/v1/nodes/n1, {metadata: {labels: {a.node-restriction.kubernetes.io/a: a}}}]
label of k8s.io: [PATCH, /api/v1/nodes/n1, {metadata: {labels: {k8s.io/a: a}}}]
no taints: [PATCH, /api/v1/nodes/n1, {spec: {taints: null}}]
owner of the Node: [PATCH, /api/v1/nodes/n1, {metadata: {ownerReferences: [{apiVersion: v1, kind: Pod, name: a, uid: a}]}}]
source of the configuration:
  [PATCH, /api/v1/nodes/n1, {spec: {configSource: {configMap: {namespace: team, name: n2, kubeletConfigKey: a}}}}]
another Node: [POST, /api/v1/nodes, {metadata: {name: n3}}]
another Lease: [POST, /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases, {metadata: {name: n3}}]
another CSINode: [POST, /apis/storage.k8s.io/v1/csinodes, {metadata: {name: n3}, spec: {drivers: []}}]
own pod's phase: [PATCH, /api/v1/namespaces/team/pods/n1/status, {status: {phase: Running}}]
another pod's phase: [PATCH, /api/v1/namespaces/team/pods/n2/status, {status: {phase: Running}}]
own pod's label: [PATCH, /api/v1/namespaces/team/pods/n1/status, {metadata: {labels: {app: a}}}]
own pod's devices:
  - PATCH
  - /api/v1/namespaces/team/pods/n1/status
  - status:
      extendedResourceClaimStatus:
        resourceClaimName: a
        requestMappings: [{containerName: main, resourceName: example.com/gpu, requestName: a}]
own claim's capacity: [PATCH, /api/v1/namespaces/team/persistentvolumeclaims/n1/status, {status: {capacity: {storage: 2Gi}}}]
own claim's phase: [PATCH, /api/v1/namespaces/team/persistentvolumeclaims/n1/status, {status: {phase: Lost}}]
own claim's label: [PATCH, /api/v1/namespaces/team/persistentvolumeclaims/n1/status, {metadata: {labels: {a: a}}}]
unbound token: [POST, /api/v1/namespaces/team/serviceaccounts/n1/token, {spec: {}}]
token of the Node:
  [POST, /api/v1/namespaces/team/serviceaccounts/n1/token, {spec: {boundObjectRef: {apiVersion: v1, kind: Node, name: n1}}}]
certificate of another node:
  - POST
  - /apis/certificates.k8s.io/v1/certificatesigningrequests
  - metadata: {name: a}
    spec: {signerName: kubernetes.io/kube-apiserver-client-kubelet, usages: [digital signature, client auth], request: CSR_OF_N2}
serving certificate of another node:
  - POST
  - /apis/certificates.k8s.io/v1/certificatesigningrequests
  - metadata: {name: a}
    spec: {signerName: kubernetes.io/kubelet-serving, usages: [digital signature, server auth], request: CSR_OF_N2}
