- version: rolling updates of StatefulSets have a maxUnavailable, which defaults to 1
  kind: ^StatefulSet$
  path: rollingUpdate[./]maxUnavailable
- version: rolling updates of StatefulSets have a maxUnavailable, which defaults to 1
  kind: ^StatefulSet$
  name: other value
  path: ^spec\.updateStrategy
  quarterdeck: '"maxUnavailable": 1'
- version: each immutable field of a StatefulSet has its own error
  kind: ^StatefulSet$
  name: other path|cause missing|cause extra
  kubernetes: "spec: Forbidden: updates to statefulset spec"
  quarterdeck: 'spec\.(selector|volumeClaimTemplates|serviceName|podManagementPolicy): Invalid value: .*: field is immutable'
- version: each immutable field of a StatefulSet has its own error
  kind: ^StatefulSet$
  mode: ^(?!create)
  name: other type
  path: ^spec\.selector$
  quarterdeck: FieldValueInvalid, FieldValueRequired
- version: any container may have a restartPolicy and rules, which 1.34 drops
  kind: ^(Deployment|ReplicaSet|StatefulSet|DaemonSet|Job|CronJob)$
  case: \.containers\[\d\]\.restartPolicy = "Always"
  name: other value|generation|too strict|owner extra|cause extra|warning extra
