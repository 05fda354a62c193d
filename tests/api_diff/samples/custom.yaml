apiVersion: diff.example.com/v1
kind: Widget
metadata: {name: widget, labels: {app: web}}
spec:
  replicas: 2
  mode: Fast
  id: first
  host: web.example.com
  ratio: 0.5
  enabled: true
  since: "2025-01-01T00:00:00Z"
  address: 192.0.2.1
  port: 8080
  tags: [a, b]
  args: [one, two]
  ports: [{name: http, number: 80}, {name: dns, number: 53, protocol: UDP}]
  settings: {colour: red}
  selector: {app: web}
  source: {git: main}
  free: {anything: [1, {goes: here}]}
  template: {apiVersion: v1, kind: ConfigMap, metadata: {name: inner, labels: {app: web}}, data: {a: b}}
status: {replicas: 1, phase: Ready}
