- deliberate: A new cluster has a default IngressClass, `quarterdeck`.
  reason: Ingresses work without an installed controller.
  path: ingressClassName
  kubernetes: absent
  quarterdeck: ^"quarterdeck"$
- version: a new ServiceCIDR has no status, and its updates keep the status
  kind: ^ServiceCIDR$
  name: other value|owner missing|owner extra|too lax
  path: ^\.?(items\[\]\.)?status\.conditions
