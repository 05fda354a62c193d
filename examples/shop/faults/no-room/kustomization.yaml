# Each node has 2 CPUs, so two nodes have no room for the three pods of the product catalog.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: product-catalog}
    patch: |
      - {op: replace, path: /spec/replicas, value: 3}
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/cpu, value: 1200m}
      - {op: add, path: /spec/strategy, value: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}}
