# All that the operator may do. The tests run it with this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: notebook-operator
rules:
  - {apiGroups: [example.quarterdeck.io], resources: [notebooks], verbs: [get, list, watch, update]}
  - {apiGroups: [example.quarterdeck.io], resources: [notebooks/status, notebooks/finalizers], verbs: [update]}
  - {apiGroups: [""], resources: [configmaps, pods, secrets], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get, list, watch, create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
