- deliberate: PodCertificateRequests can be selected by `metadata.namespace`. Kubernetes answers 400.
  reason: Clients can use that selector for every other kind with namespaces.
  kind: ^PodCertificateRequest$
  name: too lax
  kubernetes: 'field label not supported: metadata\.namespace$'
- gap: A pod's certificate with a wrong `notBefore` and another wrong time is refused for the other time.
  kind: ^PodCertificateRequest$
  name: other path
  kubernetes: 'status\.notBefore: .* within 5 minutes'
  quarterdeck: 'status\.(notAfter|beginRefreshAt): Invalid'
