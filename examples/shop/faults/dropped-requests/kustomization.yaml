# The frontend exits at SIGTERM, without answering the requests in progress.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: frontend}
    patch: |
      - {op: remove, path: /spec/template/spec/containers/0/lifecycle}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ON_SIGTERM, value: exit}}
