- deliberate: A new cluster has a default IngressClass, `quarterdeck`.
  path: ingressClassName
  kubernetes: absent
  quarterdeck: ^"quarterdeck"$
