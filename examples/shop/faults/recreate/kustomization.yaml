# A rollout ends all pods of the frontend before it starts new ones.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: frontend}
    patch: |
      - {op: add, path: /spec/strategy, value: {type: Recreate}}
