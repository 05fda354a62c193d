# The disruption budget of the frontend allows no eviction.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: PodDisruptionBudget, name: frontend}
    patch: |
      - {op: remove, path: /spec/maxUnavailable}
      - {op: add, path: /spec/minAvailable, value: 2}
