# An online shop in the shape of a real application: each part has a Deployment, and a Service by whose name the others
# call it. What all pods have in common is written once, at the first (&pod, &container).
# The spread constraint keeps the pods of one service and version on different nodes. It ignores drained and dead nodes.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: ad}
    spec:
      replicas: 2
      selector: {matchLabels: {app: ad}}
      template:
        metadata: {labels: {app: ad}}
        spec: &pod
          automountServiceAccountToken: false
          securityContext: {runAsNonRoot: true, runAsUser: 1000}
          topologySpreadConstraints:
            - topologyKey: kubernetes.io/hostname
              maxSkew: 1
              whenUnsatisfiable: DoNotSchedule
              nodeTaintsPolicy: Honor
              labelSelector: {matchExpressions: [{key: app, operator: Exists}]}
              matchLabelKeys: [pod-template-hash]
          volumes: [{name: shop, configMap: {name: shop}}]
          containers:
            - &container
              name: main
              image: host # a process of the node, with its Python
              command: [python3, shop/shop.py]
              args: [ad]
              ports: [{name: http, containerPort: 8080}]
              resources:
                requests: {cpu: 20m, memory: 32Mi}
                limits: {cpu: 500m, memory: 128Mi}
              readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2}
              livenessProbe: {httpGet: {path: /healthz, port: http}, timeoutSeconds: 5}
              lifecycle: {preStop: {sleep: {seconds: 1}}} # until all nodes know that the pod goes
              volumeMounts: [{name: shop, mountPath: /shop}]
  - {apiVersion: v1, kind: Service, metadata: {name: ad}, spec: {selector: {app: ad}, ports: &http [{name: http, port: 8080}]}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: product-catalog}
    spec:
      replicas: 2
      selector: {matchLabels: {app: product-catalog}}
      template:
        metadata: {labels: {app: product-catalog}}
        spec: {<<: *pod, containers: [{<<: *container, args: [product-catalog]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: product-catalog}, spec: {selector: {app: product-catalog}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: currency}
    spec:
      replicas: 2
      selector: {matchLabels: {app: currency}}
      template:
        metadata: {labels: {app: currency}}
        spec: {<<: *pod, containers: [{<<: *container, args: [currency]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: currency}, spec: {selector: {app: currency}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: shipping}
    spec:
      replicas: 2
      selector: {matchLabels: {app: shipping}}
      template:
        metadata: {labels: {app: shipping}}
        spec: {<<: *pod, containers: [{<<: *container, args: [shipping]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: shipping}, spec: {selector: {app: shipping}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: payment}
    spec:
      replicas: 2
      selector: {matchLabels: {app: payment}}
      template:
        metadata: {labels: {app: payment}}
        spec: {<<: *pod, containers: [{<<: *container, args: [payment]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: payment}, spec: {selector: {app: payment}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: email}
    spec:
      replicas: 2
      selector: {matchLabels: {app: email}}
      template:
        metadata: {labels: {app: email}}
        spec: {<<: *pod, containers: [{<<: *container, args: [email]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: email}, spec: {selector: {app: email}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: recommendation}
    spec:
      replicas: 2
      selector: {matchLabels: {app: recommendation}}
      template:
        metadata: {labels: {app: recommendation}}
        spec: {<<: *pod, containers: [{<<: *container, args: [recommendation]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: recommendation}, spec: {selector: {app: recommendation}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: cart}
    spec:
      replicas: 2
      selector: {matchLabels: {app: cart}}
      template:
        metadata: {labels: {app: cart}}
        spec: {<<: *pod, containers: [{<<: *container, args: [cart]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: cart}, spec: {selector: {app: cart}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: checkout}
    spec:
      replicas: 2
      selector: {matchLabels: {app: checkout}}
      template:
        metadata: {labels: {app: checkout}}
        spec:
          <<: *pod
          serviceAccountName: checkout
          automountServiceAccountToken: true # for the orders, which are objects: kubectl get orders
          containers: [{<<: *container, args: [checkout]}]
  - {apiVersion: v1, kind: Service, metadata: {name: checkout}, spec: {selector: {app: checkout}, ports: *http}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: checkout}}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: {name: checkout}
    rules: [{apiGroups: [shop.example.com], resources: [orders], verbs: [get, list, create]}]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: checkout}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: checkout}
    subjects: [{kind: ServiceAccount, name: checkout, namespace: default}]
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: orders.shop.example.com}
    spec:
      group: shop.example.com
      scope: Namespaced
      names: {kind: Order, singular: order, plural: orders}
      versions:
        - name: v1
          served: true
          storage: true
          additionalPrinterColumns:
            - {name: Total, type: string, jsonPath: .spec.total}
            - {name: Tracking, type: string, jsonPath: .spec.tracking}
            - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec:
                  type: object
                  required: [content, total, email, tracking]
                  properties:
                    content: {type: object, additionalProperties: {type: integer}}
                    total: {type: string}
                    email: {type: string, maxLength: 254}
                    tracking: {type: string}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: frontend}
    spec:
      replicas: 2
      selector: {matchLabels: {app: frontend}}
      template:
        metadata: {labels: {app: frontend}}
        spec: {<<: *pod, containers: [{<<: *container, args: [frontend]}]}
  - {apiVersion: v1, kind: Service, metadata: {name: frontend}, spec: {type: LoadBalancer, selector: {app: frontend}, ports: *http}}

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: load-generator}
    spec:
      selector: {matchLabels: {app: load-generator}}
      template:
        metadata: {labels: {app: load-generator}}
        spec: {<<: *pod, containers: [{<<: *container, args: [load-generator]}]}
