# The frontend has a single replica.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: frontend}
    patch: |
      - {op: replace, path: /spec/replicas, value: 1}
