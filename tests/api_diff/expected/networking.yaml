- deliberate: A new cluster has a default IngressClass, `quarterdeck`.
  reason: Ingresses work without an installed controller.
  path: ingressClassName
  kubernetes: absent
  quarterdeck: ^"quarterdeck"$
