# Checkout keeps the orders in an emptyDir.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: checkout}
    patch: |
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: orders, emptyDir: {}}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: orders, mountPath: /orders}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ORDERS_DIR, value: orders}}
