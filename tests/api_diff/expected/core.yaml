- {version: externalIPs are deprecated, kind: Service, name: warning extra, quarterdeck: externalIPs is deprec}
- {version: PreferClose is deprecated, kind: Service, name: warning extra, quarterdeck: PreferClose}
- {version: names of Services may begin with a digit, kind: Service, name: too lax, kubernetes: '"1st": a DNS-1035'}
- deliberate: A new cluster has a default StorageClass, `local`.
  path: storageClassName
  kubernetes: absent
  quarterdeck: ^"local"$
