apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web, tier: front}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: host
      command: [sh, -c, "echo started; exec sleep 600"]
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}, {name: EMPTY, value: ""}]
      ports: [{containerPort: 8080}]
      resources: {requests: {cpu: 10m, memory: 16Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 1
  selector: {matchLabels: {app: deployed}}
  template:
    metadata: {labels: {app: deployed}}
    spec:
      nodeSelector: {no-node: has-this}
      securityContext: {supplementalGroups: [1, 2]}
      volumes: [{name: settings, configMap: {name: web}}]
      containers:
        - name: main
          image: host
          command: [sleep, "600"]
          readinessProbe: {httpGet: {port: 8080}}
          volumeMounts: [{name: settings, mountPath: /settings}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data: {greeting: grüß dich, empty: ""}
binaryData: {bytes: AP8=}
---
apiVersion: v1
kind: Secret
metadata: {name: web}
stringData: {password: secret}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: web}
spec: {holderIdentity: web, leaseDurationSeconds: 15}
