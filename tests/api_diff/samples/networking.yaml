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
      - {path: /logo, pathType: Exact, backend: {resource: {apiGroup: example.com, kind: Bucket, name: pages}}}
  - host: "*.example.com"
status: {loadBalancer: {ingress: [{ip: 192.0.2.21, ports: [{port: 80, protocol: TCP, error: example.com/Taken}]}, {hostname: lb.example.com}]}}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: api-diff}
spec:
  controller: example.com/ingress
  parameters: {apiGroup: example.com, kind: Settings, name: public, scope: Namespace, namespace: shop}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: by-number, annotations: {kubernetes.io/ingress.class: public}}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: by-name, annotations: {kubernetes.io/ingress.class: public}}
spec: {ingressClassName: public, defaultBackend: {service: {name: web, port: {name: http}}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: &selector {matchLabels: {app: web}, matchExpressions: [{key: team, operator: In, values: [a]}]}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: &peers
    - {podSelector: *selector, namespaceSelector: *selector}
    - {ipBlock: {cidr: 198.51.100.0/24, except: [198.51.100.128/25]}}
    ports: &ports [{protocol: TCP, port: http}, {protocol: UDP, port: 5000, endPort: 5100}]
  egress: [{to: *peers, ports: *ports}]
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 192.0.2.40}
spec: {parentRef: {group: example.com, resource: gateways, namespace: shop, name: web}}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: api-diff}
spec: {cidrs: [203.0.113.0/24]}
status:
  conditions:
  - {type: Ready, status: "False", reason: Unused, message: unused, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
