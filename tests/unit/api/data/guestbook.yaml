# Several documents, comments between, an empty one, a List: as people keep them in one file.
---
apiVersion: v1
kind: Namespace
metadata:
  name: guestbook
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: guestbook}
data:
  level: "3"
  game.properties: |
    enemy.types=aliens,monsters
    player.maximum-lives=5
  on: "a key that YAML 1.1 would call true"
binaryData:
  blob: AAEC/w==
---
# nothing here
---
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Service
  metadata: {name: frontend, namespace: guestbook}
  spec:
    type: NodePort
    sessionAffinity: ClientIP
    selector: {app: guestbook}
    ports:
    - {name: http, port: 80, targetPort: http, nodePort: 30080}
    - {name: metrics, port: 9090}
- apiVersion: v1
  kind: Service
  metadata: {name: db, namespace: guestbook}
  spec:
    clusterIP: None
    selector: {app: db}
    ports: [{port: 6379}]
- apiVersion: v1
  kind: Service
  metadata: {name: elsewhere, namespace: guestbook}
  spec: {type: ExternalName, externalName: my.database.example.com}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: frontend, namespace: guestbook}
spec:
  replicas: 0
  selector:
    matchExpressions:
    - {key: tier, operator: In, values: [frontend]}
  template:
    metadata: {labels: {tier: frontend}, creationTimestamp: null}
    spec:
      containers:
      - {name: php, image: "gcr.io/google_samples/gb-frontend:v5", resources: {}}
status: {}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: frontend-abc
  namespace: guestbook
  labels: {kubernetes.io/service-name: frontend}
addressType: IPv4
ports: [{name: http, protocol: TCP, port: 80}]
endpoints:
- addresses: [10.1.2.3]
  conditions: {ready: true}
  hostname: pod-1
  nodeName: node-1
  zone: us-west2-a
---
apiVersion: v1
kind: Event
metadata: {name: frontend.1, namespace: guestbook}
involvedObject: {kind: Pod, name: frontend-x, namespace: guestbook}
reason: FailedScheduling
message: 0/3 nodes are available
firstTimestamp: "2024-05-01T10:00:00Z"
eventTime: "2024-05-01T12:00:00.123456+02:00"
action: Scheduling
reportingComponent: default-scheduler
reportingInstance: r1
type: Warning
---
apiVersion: v1
kind: Node
metadata: {name: node-1, labels: {kubernetes.io/hostname: node-1}}
spec:
  podCIDR: 10.244.0.0/24
  taints: [{key: dedicated, value: gpu, effect: NoSchedule}]
status:
  capacity: {cpu: 2, memory: 4039724Ki, pods: "110"}
  conditions: [{type: Ready, status: "True", lastHeartbeatTime: "2024-05-01T10:00:00Z"}]
  daemonEndpoints: {kubeletEndpoint: {Port: 10250}}
