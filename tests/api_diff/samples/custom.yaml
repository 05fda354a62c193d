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
---
apiVersion: diff.example.com/v1
kind: Gizmo
metadata: {name: formats}
formats:
  bytes: c2FtcGxl
  card: 4111 1111 1111 1111
  colour: "#ff0000"
  date: "2024-02-29"
  duration: 1h30m
  email: alice@example.com
  host: web.example.com
  id: 507f1f77bcf86cd799439011
  ipv6: "2001:db8::1"
  isbn: 978-0321751041
  longName: web.example.com
  mac: "00:00:5e:00:53:01"
  network: 198.51.100.0/24
  rgb: rgb(255, 0, 0)
  shortName: web
  ssn: 111-11-1111
  unknown: 1Gi
  uri: https://hooks.invalid/path
  uuid: 6ba7b810-9dad-41d1-80b4-00c04fd430c8
---
apiVersion: diff.example.com/v1
kind: Gizmo
metadata: {name: gizmo}
spec:
  level: High
  even: 4
  step: 0.75
  share: 25%
  word: small
  weights: [2, 3]
  settings: {colour: red}
  data: {primes: [2, 3]}
  anything: [1, {goes: here}]
  parts:
  - apiVersion: example.com/v1
    kind: Part
    metadata:
      name: first
      generateName: part-
      namespace: shop
      generation: 1
      creationTimestamp: "2025-01-01T00:00:00Z"
      annotations: {note: text}
      finalizers: [example.com/keep]
      ownerReferences: [{apiVersion: v1, kind: Pod, name: web, uid: "1234"}]
    spec: {size: 1}
---
apiVersion: diff.example.com/v1
kind: Lamp
metadata: {name: lamp}
spec: {watts: 40}
status: shining
