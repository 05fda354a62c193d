# The product catalog needs five seconds to start, and has no readiness probe.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: product-catalog}
    patch: |
      - {op: remove, path: /spec/template/spec/containers/0/readinessProbe}
      - op: replace
        path: /spec/template/spec/containers/0/command
        value: [sh, -c, sleep 5 && exec python3 shop/shop.py product-catalog]
