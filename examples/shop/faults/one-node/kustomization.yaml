# All replicas of the product catalog run on one node.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../small]
patches:
  - target: {kind: Deployment, name: product-catalog}
    patch: |
      - {op: remove, path: /spec/template/spec/topologySpreadConstraints}
      - op: add
        path: /spec/template/spec/affinity
        value:
          podAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: product-catalog}}}
