apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  minReplicas: 2
  maxReplicas: 10
  metrics:
  - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}
  - {type: ContainerResource, containerResource: {name: memory, container: web, target: {type: AverageValue, averageValue: 1Gi}}}
  - {type: Pods, pods: {metric: {name: requests}, target: {type: AverageValue, averageValue: 1k}}}
  - type: Object
    object:
      describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: web}
      metric: {name: hits}
      target: {type: Value, value: 2k}
  - {type: External, external: {metric: {name: queue, selector: {matchLabels: {name: jobs}}}, target: {type: Value, value: 30k}}}
  behavior:
    scaleUp: {stabilizationWindowSeconds: 30, selectPolicy: Max, policies: [{type: Percent, value: 100, periodSeconds: 15}]}
    scaleDown: {stabilizationWindowSeconds: 600, selectPolicy: Min, policies: [{type: Pods, value: 1, periodSeconds: 60}]}
status:
  observedGeneration: 1
  lastScaleTime: "2025-01-01T00:00:00Z"
  currentReplicas: 2
  desiredReplicas: 3
  currentMetrics:
  - {type: Resource, resource: {name: cpu, current: {value: 2k, averageValue: 1k, averageUtilization: 50}}}
  - type: ContainerResource
    containerResource: {name: memory, container: web, current: {value: 2k, averageValue: 1k, averageUtilization: 50}}
  - type: Pods
    pods:
      metric: {name: requests, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      current: {value: 2k, averageValue: 1k, averageUtilization: 50}
  - type: Object
    object:
      describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: web}
      metric: {name: hits, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      current: {value: 2k, averageValue: 1k, averageUtilization: 50}
  - type: External
    external:
      metric: {name: queue, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      current: {value: 2k, averageValue: 1k, averageUtilization: 50}
  conditions:
  - {type: AbleToScale, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: other-targets}
spec:
  scaleTargetRef: {apiVersion: v1, kind: ReplicationController, name: web}
  maxReplicas: 10
  metrics:
  - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi, value: 1Gi}}}
  - type: ContainerResource
    containerResource: {name: cpu, container: web, target: {type: Utilization, averageUtilization: 70, value: 500m}}
  - type: Pods
    pods:
      metric: {name: requests, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      target: {type: AverageValue, averageValue: 1k, value: 2k, averageUtilization: 50}
  - type: Object
    object:
      describedObject: {apiVersion: v1, kind: Service, name: web}
      metric: {name: hits, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      target: {type: AverageValue, averageValue: 1k, averageUtilization: 50}
  - type: External
    external:
      metric: {name: queue, selector: {matchLabels: {name: jobs}, matchExpressions: [{key: zone, operator: In, values: [a]}]}}
      target: {type: AverageValue, averageValue: 1k, averageUtilization: 50}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: tolerant}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 10
  behavior: {scaleUp: {tolerance: 50m}, scaleDown: {tolerance: 200m}}
status:
  desiredReplicas: 1
  conditions: [{type: AbleToScale, status: "True", observedGeneration: 1}]
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: first-version}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  minReplicas: 2
  maxReplicas: 10
  targetCPUUtilizationPercentage: 70
status:
  observedGeneration: 1
  lastScaleTime: "2025-01-01T00:00:00Z"
  currentReplicas: 2
  desiredReplicas: 3
  currentCPUUtilizationPercentage: 90
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata:
  name: annotated
  annotations:
    autoscaling.alpha.kubernetes.io/metrics: >-
      [{"type": "Resource", "resource": {"name": "memory", "targetAverageValue": "1Gi"}},
      {"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "web", "targetAverageUtilization": 50}},
      {"type": "Pods", "pods": {"metricName": "requests", "targetAverageValue": "1k"}},
      {"type": "Object", "object": {"target": {"kind": "Service", "name": "web"}, "metricName": "hits", "targetValue": "2k"}},
      {"type": "External", "external": {"metricName": "queue", "metricSelector": {"matchLabels": {"a": "b"}}, "targetValue": "3"}}]
    autoscaling.alpha.kubernetes.io/behavior: >-
      {"ScaleDown": {"SelectPolicy": "Min", "Policies": [{"Type": "Pods", "Value": 1, "PeriodSeconds": 60}]}}
    autoscaling.alpha.kubernetes.io/conditions: '[{"type": "AbleToScale", "status": "True"}]'
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: db}
  maxReplicas: 5
status: {currentReplicas: 1, desiredReplicas: 1}
