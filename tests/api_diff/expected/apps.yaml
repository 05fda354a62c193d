- version: rolling updates of StatefulSets may have a maxUnavailable
  kind: ^StatefulSet$
  path: rollingUpdate[./]maxUnavailable
- version: any container may have a restartPolicy and rules, which 1.34 drops
  kind: ^(Deployment|ReplicaSet|StatefulSet|DaemonSet|Job|CronJob)$
  case: \.containers\[\d\]\.restartPolicy = "Always"
  name: other value|generation|too strict|owner extra|cause extra|warning extra
