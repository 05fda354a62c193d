apiVersion: v1
kind: Service
metadata: {name: inside}
spec:
  type: ClusterIP
  selector: {app: web}
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 600}}
  internalTrafficPolicy: Local
  ipFamilyPolicy: SingleStack
  ipFamilies: [IPv4]
  ports:
  - {name: http, port: 80, targetPort: http, protocol: TCP, appProtocol: kubernetes.io/h2c}
  - {name: dns, port: 53, targetPort: 5353, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: v1
kind: Service
metadata: {name: node-port}
spec:
  type: NodePort
  externalTrafficPolicy: Cluster
  externalIPs: [192.0.2.20]
  selector: {app: web}
  ports: [{name: http, port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {type: ExternalName, externalName: db.example.com}
---
apiVersion: v1
kind: Endpoints
metadata: {name: manual}
subsets:
- addresses: [{ip: 192.0.2.30, hostname: db-0, nodeName: node-1}]
  notReadyAddresses: [{ip: 192.0.2.31}]
  ports: [{name: sql, port: 5432, protocol: TCP, appProtocol: postgresql}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  labels: {app.kubernetes.io/name: web}
  annotations: {example.com/note: text}
  finalizers: [example.com/keep]
  ownerReferences:
  - {apiVersion: example.com/v1, kind: Owner, name: one, uid: 0b3c6c1e-54d1-4c0e-8f43-2f6a3f1b7a10, controller: true,
     blockOwnerDeletion: true}
data: {app.properties: a=1}
binaryData: {logo.png: aGVsbG8=}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: frozen, generateName: frozen-}
immutable: true
data: {mode: fast}
---
apiVersion: v1
kind: Secret
metadata: {name: opaque}
type: Opaque
data: {password: c2FtcGxl}
stringData: {user: sample}
---
apiVersion: v1
kind: Secret
metadata: {name: tls}
type: kubernetes.io/tls
immutable: true
data: {tls.crt: c2FtcGxl, tls.key: c2FtcGxl}
---
apiVersion: v1
kind: Secret
metadata: {name: registry}
type: kubernetes.io/dockerconfigjson
stringData: {.dockerconfigjson: '{"auths": {}}'}
---
apiVersion: v1
kind: Secret
metadata: {name: basic}
type: kubernetes.io/basic-auth
stringData: {username: sample}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce, ReadOnlyMany]
  volumeMode: Filesystem
  storageClassName: fast
  volumeName: disk-1
  selector: {matchLabels: {disk: ssd}}
  resources: {requests: {storage: 2Gi}, limits: {storage: 4Gi}}
status: {phase: Bound, accessModes: [ReadWriteOnce], capacity: {storage: 2Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: copy}
spec:
  accessModes: [ReadWriteOncePod]
  storageClassName: fast
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: yesterday}
  resources: {requests: {storage: 2Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: block}
spec: {accessModes: [ReadWriteOnce], storageClassName: fast, volumeMode: Block, resources: {requests: {storage: 2Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-local}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: local
  volumeMode: Filesystem
  local: {path: /mnt/disk}
  claimRef: {namespace: shop, name: data}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}]}}
status: {phase: Bound}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-nfs}
spec: {capacity: {storage: 1Ti}, accessModes: [ReadWriteMany], nfs: {server: nfs.example.com, path: /exports}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-host}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /mnt/data, type: DirectoryOrCreate}}
---
apiVersion: v1
kind: Namespace
metadata: {name: api-diff-sample, labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}
spec: {finalizers: [kubernetes]}
status: {phase: Active}
---
apiVersion: v1
kind: Node
metadata: {name: api-diff, labels: {zone: a}}
spec:
  podCIDR: 198.51.100.0/24
  podCIDRs: [198.51.100.0/24]
  providerID: example://one
  unschedulable: true
  taints: [{key: dedicated, value: web, effect: NoSchedule}]
status:
  capacity: {cpu: "4", memory: 8Gi, pods: "110"}
  allocatable: {cpu: 3500m, memory: 7Gi, pods: "110"}
  addresses: [{type: InternalIP, address: 192.0.2.9}]
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: totals}
spec: {hard: {requests.cpu: "400", limits.memory: 800Gi, count/widgets.other.example.com: "10"}, scopes: [PriorityClass]}
status: {hard: {requests.cpu: "400"}, used: {requests.cpu: "1"}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: limits}
spec:
  limits:
  - {type: Container, min: {cpu: 10m}, max: {cpu: "4"}, default: {cpu: 500m}, defaultRequest: {cpu: 250m}, maxLimitRequestRatio: {cpu: "10"}}
  - {type: Pod, max: {memory: 8Gi}}
  - {type: PersistentVolumeClaim, min: {storage: 1Gi}}
---
apiVersion: v1
kind: Event
metadata: {name: web.1}
involvedObject: {apiVersion: v1, kind: Pod, name: web, namespace: api-diff}
type: Normal
reason: Started
message: started
count: 1
source: {component: tests}
firstTimestamp: "2025-01-01T00:00:00Z"
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
automountServiceAccountToken: false
imagePullSecrets: [{name: registry}]
secrets: [{name: tokens}]
