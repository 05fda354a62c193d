apiVersion: storagemigration.k8s.io/v1
kind: StorageVersionMigration
metadata: {name: api-diff}
spec: {resource: {group: apps, resource: deployments}}
status:
  resourceVersion: "7"
  conditions:
  - {type: Running, status: "True", reason: Started, message: begun, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
