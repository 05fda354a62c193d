apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: api-diff}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 1
    lendablePercent: 50
    borrowingLimitPercent: 20
    limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 50}}
status:
  conditions: [{type: Shared, status: "True", reason: Idle, message: lent, lastTransitionTime: "2025-01-01T00:00:00Z"}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: api-diff-rejecting}
spec: {type: Limited, limited: {limitResponse: {type: Reject}}}
---
refused: only the level named exempt may be exempt
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: api-diff-exempt}
spec: {type: Exempt, exempt: {nominalConcurrencyShares: 1, lendablePercent: 101}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: api-diff}
spec:
  priorityLevelConfiguration: {name: api-diff-none}
  matchingPrecedence: 2
  distinguisherMethod: {type: ByNamespace}
  rules:
  - subjects:
    - {kind: User, user: {name: alice}}
    - {kind: Group, group: {name: readers}}
    - {kind: ServiceAccount, serviceAccount: {namespace: shop, name: robot}}
    resourceRules:
    - {verbs: [get, list], apiGroups: [apps], resources: [deployments], namespaces: [shop]}
    - {verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true}
    nonResourceRules: [{verbs: [get], nonResourceURLs: [/healthz, /metrics/*]}]
status:
  conditions: [{type: Checked, status: "True", reason: Found, message: exists, lastTransitionTime: "2025-01-01T00:00:00Z"}]
