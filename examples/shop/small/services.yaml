# The shop as three workloads. The other services run inside these processes.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
    - host: shop.example
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: frontend, port: {name: http}}}}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: frontend}
spec:
  replicas: 2
  selector: {matchLabels: {app: frontend}}
  template:
    metadata: {labels: {app: frontend}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000}
      topologySpreadConstraints: # the pods of one version run on different nodes
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor # drained and dead nodes do not count
          labelSelector: {matchLabels: {app: frontend}}
          matchLabelKeys: [pod-template-hash]
      volumes: [{name: shop, configMap: {name: shop}}]
      containers:
        - name: main
          image: host # a process of the node, with its Python
          command: [python3, shop/shop.py, frontend]
          env: [{name: SERVICES, value: product-catalog checkout}]
          ports: [{name: http, containerPort: 8080}]
          resources: {requests: {cpu: 20m, memory: 32Mi}}
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 1}}} # until all nodes know that the pod is ending
          volumeMounts: [{name: shop, mountPath: /shop}]
---
apiVersion: v1
kind: Service
metadata: {name: frontend}
spec: {selector: {app: frontend}, ports: [{name: http, port: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: frontend}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: frontend}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: product-catalog}
spec:
  replicas: 2
  selector: {matchLabels: {app: product-catalog}}
  template:
    metadata: {labels: {app: product-catalog}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: product-catalog}}
          matchLabelKeys: [pod-template-hash]
      volumes: [{name: shop, configMap: {name: shop}}]
      containers:
        - name: main
          image: host
          command: [python3, shop/shop.py, product-catalog]
          env: [{name: SERVICES, value: product-catalog checkout}]
          ports: [{name: http, containerPort: 8080}]
          resources: {requests: {cpu: 20m, memory: 32Mi}}
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 1}}}
          volumeMounts: [{name: shop, mountPath: /shop}]
---
apiVersion: v1
kind: Service
metadata: {name: product-catalog}
spec: {selector: {app: product-catalog}, ports: [{name: http, port: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: product-catalog}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: product-catalog}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout}
spec:
  replicas: 2
  selector: {matchLabels: {app: checkout}}
  template:
    metadata: {labels: {app: checkout}}
    spec:
      serviceAccountName: checkout
      securityContext: {runAsNonRoot: true, runAsUser: 1000}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: checkout}}
          matchLabelKeys: [pod-template-hash]
      volumes: [{name: shop, configMap: {name: shop}}]
      containers:
        - name: main
          image: host
          command: [python3, shop/shop.py, checkout]
          env: [{name: SERVICES, value: product-catalog checkout}]
          ports: [{name: http, containerPort: 8080}]
          resources: {requests: {cpu: 20m, memory: 32Mi}}
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 1}}}
          volumeMounts: [{name: shop, mountPath: /shop}]
---
apiVersion: v1
kind: Service
metadata: {name: checkout}
spec: {selector: {app: checkout}, ports: [{name: http, port: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: checkout}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: checkout}}}
