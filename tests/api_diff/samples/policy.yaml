apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: least}
spec: {minAvailable: 2, unhealthyPodEvictionPolicy: AlwaysAllow, selector: {matchLabels: {app: web}}}
status: {disruptionsAllowed: 1, currentHealthy: 3, desiredHealthy: 2, expectedPods: 3}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: most}
spec:
  maxUnavailable: 25%
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector: {matchExpressions: [{key: app, operator: In, values: [db]}]}
status:
  observedGeneration: 1
  disruptedPods: {db-0: "2025-01-01T00:00:00Z"}
  disruptionsAllowed: 0
  currentHealthy: 3
  desiredHealthy: 3
  expectedPods: 4
  conditions:
  - {type: DisruptionAllowed, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z",
     observedGeneration: 1}
