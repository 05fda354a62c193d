apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
endpoints:
- addresses: [192.0.2.30]
  conditions: {ready: true, serving: true, terminating: false}
  hostname: web-0
  targetRef: {apiVersion: v1, kind: Pod, namespace: shop, name: web-0, uid: one, resourceVersion: "7", fieldPath: spec}
  deprecatedTopology: {rack: a}
  nodeName: node-1
  zone: a
  hints: {forZones: [{name: a}], forNodes: [{name: node-1}]}
ports: [{name: http, protocol: TCP, port: 8080, appProtocol: kubernetes.io/h2c}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: six}
addressType: IPv6
endpoints: [{addresses: ["2001:db8::1"]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: named}
addressType: FQDN
endpoints: [{addresses: [db.example.com]}]
ports: [{port: 5432}]
