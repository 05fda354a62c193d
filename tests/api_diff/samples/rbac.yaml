apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [apps], resources: [deployments], resourceNames: [web], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "api-diff:reader"}
rules: [{apiGroups: [""], resources: [pods/log], verbs: [get]}, {nonResourceURLs: [/healthz], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects:
- {kind: ServiceAccount, name: robot, namespace: shop}
- {kind: User, apiGroup: rbac.authorization.k8s.io, name: alice}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: api-diff}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: api-diff-none}
subjects: [{kind: Group, name: readers}, {kind: ServiceAccount, name: robot, namespace: shop}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: api-diff-aggregated}
aggregationRule:
  clusterRoleSelectors:
  - {matchLabels: {example.com/aggregate: "true"}, matchExpressions: [{key: tier, operator: In, values: [web]}]}
rules: [{apiGroups: ["*"], resources: [things], resourceNames: [one], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: api-diff-users}
roleRef: {kind: ClusterRole, name: api-diff-none}
subjects: [{kind: User, apiGroup: rbac.authorization.k8s.io, name: alice}]
---
refused: URLs belong to no namespace
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: urls}
rules: [{nonResourceURLs: [/healthz], verbs: [get]}]
