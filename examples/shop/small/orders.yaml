# Orders are objects of Kubernetes' API, so they outlive any pod and any machine, and a backup contains them.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: orders.shop.example.com}
spec:
  group: shop.example.com
  scope: Namespaced
  names: {kind: Order, singular: order, plural: orders}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: checkout}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: checkout}
rules: [{apiGroups: [shop.example.com], resources: [orders], verbs: [get, list, create]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: checkout}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: checkout}
subjects: [{kind: ServiceAccount, name: checkout}]
