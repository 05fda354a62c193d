apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.api-diff.example.com}
spec:
  group: api-diff.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 10
  service: {namespace: shop, name: extension, port: 8443}
  caBundle: c2FtcGxl
  insecureSkipTLSVerify: false
status:
  conditions: [{type: Available, status: "False", reason: Down, message: no pods, lastTransitionTime: "2025-01-01T00:00:00Z"}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v2.api-diff.example.com}
spec: {group: api-diff.example.com, version: v2, groupPriorityMinimum: 100, versionPriority: 10}
