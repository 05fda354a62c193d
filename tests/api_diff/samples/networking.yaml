apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  ingressClassName: public
  defaultBackend: {resource: {apiGroup: example.com, kind: Bucket, name: pages}}
  tls: [{hosts: [shop.example.com], secretName: shop-tls}]
  rules:
  - host: shop.example.com
    http:
      paths:
      - {path: /api, pathType: Prefix, backend: {service: {name: api, port: {number: 80}}}}
      - {path: /old, pathType: ImplementationSpecific, backend: {service: {name: web, port: {name: http}}}}
  - host: "*.example.com"
status: {loadBalancer: {ingress: [{ip: 192.0.2.21}, {hostname: lb.example.com}]}}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: api-diff}
spec:
  controller: example.com/ingress
  parameters: {apiGroup: example.com, kind: Settings, name: public, scope: Namespace, namespace: shop}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from:
    - {podSelector: {matchLabels: {app: front}}, namespaceSelector: {matchExpressions: [{key: team, operator: In, values: [a]}]}}
    - {ipBlock: {cidr: 198.51.100.0/24, except: [198.51.100.128/25]}}
    ports: [{protocol: TCP, port: http}]
  egress:
  - {to: [{namespaceSelector: {}}], ports: [{protocol: UDP, port: 5000, endPort: 5100}]}
