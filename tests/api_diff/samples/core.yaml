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
kind: Service
metadata: {name: balanced, annotations: {service.kubernetes.io/topology-mode: Auto}}
spec:
  type: LoadBalancer
  loadBalancerClass: example.com/balancer
  loadBalancerIP: 192.0.2.22
  loadBalancerSourceRanges: [198.51.100.0/24]
  allocateLoadBalancerNodePorts: true
  externalTrafficPolicy: Local
  healthCheckNodePort: 30070
  trafficDistribution: PreferSameZone
  selector: {app: web}
  ports: [{name: tcp, port: 53, protocol: TCP, nodePort: 30075}, {name: udp, port: 53, protocol: UDP}]
status:
  loadBalancer:
    ingress:
    - {ip: 192.0.2.22, ipMode: Proxy, ports: [{port: 53, protocol: TCP, error: example.com/Taken}]}
    - {hostname: lb.example.com}
  conditions:
  - {type: Ready, status: "True", reason: Assigned, message: assigned, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: v1
kind: Service
metadata:
  name: direct
  annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: 198.51.100.0/24, service.kubernetes.io/topology-aware-hints: Auto}
spec: {type: LoadBalancer, loadBalancerClass: example.com/balancer, allocateLoadBalancerNodePorts: false, ports: [{port: 443}]}
---
apiVersion: v1
kind: Service
metadata: {name: manual}
spec: {clusterIP: None, clusterIPs: [None], ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv6, IPv4]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: manual}
subsets:
- addresses:
  - ip: 192.0.2.30
    hostname: db-0
    nodeName: node-1
    targetRef: &pod {apiVersion: v1, kind: Pod, namespace: shop, name: db-0, uid: 0b3c6c1e-54d1-4c0e-8f43-2f6a3f1b7a10, resourceVersion: "7", fieldPath: spec}
  notReadyAddresses: [{ip: 192.0.2.31, hostname: db-1, nodeName: node-2, targetRef: *pod}]
  ports: [{name: sql, port: 5432, protocol: TCP, appProtocol: postgresql}]
---
apiVersion: v1
kind: Secret
metadata: {name: ssh}
type: kubernetes.io/ssh-auth
data: {ssh-privatekey: c2FtcGxl}
---
apiVersion: v1
kind: Secret
metadata: {name: token, annotations: {kubernetes.io/service-account.name: absent}}
type: kubernetes.io/service-account-token
---
apiVersion: v1
kind: Namespace
metadata: {name: api-diff-sample, labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}
spec: {finalizers: [kubernetes, example.com/keep]}
status:
  phase: Active
  conditions: [{type: NamespaceContentRemaining, status: "False", reason: ContentRemoved, message: removed, lastTransitionTime: "2025-01-01T00:00:00Z"}]
---
apiVersion: v1
kind: Node
metadata: {name: api-diff, labels: {zone: a}}
spec:
  podCIDR: 198.51.100.0/24
  podCIDRs: [198.51.100.0/24, "2001:db8::/64"]
  providerID: example://one
  unschedulable: true
  taints: [{key: dedicated, value: web, effect: NoSchedule, timeAdded: "2025-01-01T00:00:00Z"}]
status:
  capacity: {cpu: "4", memory: 8Gi, pods: "110", example.com/gpu: "2"}
  allocatable: {cpu: 3500m, memory: 7Gi, pods: "110"}
  phase: Running
  conditions:
  - {type: Ready, status: "True", reason: KubeletReady, message: ready, lastHeartbeatTime: "2025-01-01T00:00:00Z", lastTransitionTime: "2025-01-01T00:00:00Z"}
  addresses: [{type: InternalIP, address: 192.0.2.9}]
  daemonEndpoints: {kubeletEndpoint: {Port: 10250}}
  nodeInfo:
    {machineID: m, systemUUID: s, bootID: b, kernelVersion: "6.1", osImage: Debian, containerRuntimeVersion: "containerd://2",
     kubeletVersion: v1.34.3, kubeProxyVersion: v1.34.3, operatingSystem: linux, architecture: amd64, swap: {capacity: 1024}}
  images: [{names: [web], sizeBytes: 1000}]
  volumesInUse: [disk-1]
  volumesAttached: [{name: disk-1, devicePath: /dev/sdb}]
  runtimeHandlers: [{name: runc, features: {recursiveReadOnlyMounts: true, userNamespaces: true}}]
  features: {supplementalGroupsPolicy: true}
---
apiVersion: v1
kind: Node
metadata:
  name: api-diff-legacy
  annotations:
    scheduler.alpha.kubernetes.io/taints: '[{"key": "a", "effect": "NoSchedule"}]'
    scheduler.alpha.kubernetes.io/preferAvoidPods: '{"preferAvoidPods": [{"podSignature": {"podController": {"controller": true}}}]}'
spec:
  externalID: one
  configSource: {configMap: &config {namespace: shop, name: kubelet, kubeletConfigKey: config, uid: one, resourceVersion: "7"}}
status:
  config: {assigned: {configMap: *config}, active: {configMap: *config}, lastKnownGood: {configMap: *config}, error: none}
---
apiVersion: v1
kind: Node
metadata: {name: api-diff-newer}
spec: {podPreemptionPolicy: {disableResizePreemption: [example.com/autoscaler]}}
status: {declaredFeatures: [FeatureA, FeatureB/part], nodeInfo: {runningInUserNamespace: true}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: by-class}
spec:
  hard: {requests.storage: 100Gi, persistentvolumeclaims: "5", fast.storageclass.storage.k8s.io/requests.storage: 10Gi}
  scopeSelector: {matchExpressions: [{scopeName: VolumeAttributesClass, operator: In, values: [gold]}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: short-lived}
spec:
  hard: {pods: "10", cpu: "4", requests.example.com/gpu: "2"}
  scopes: [Terminating, NotBestEffort]
  scopeSelector: {matchExpressions: [{scopeName: CrossNamespacePodAffinity, operator: Exists}]}
---
apiVersion: v1
kind: Event
metadata: {name: web.1}
involvedObject: &pod {apiVersion: v1, kind: Pod, name: web, namespace: api-diff, uid: one, resourceVersion: "7", fieldPath: spec}
related: *pod
type: Normal
reason: Started
message: started
count: 1
source: {component: tests, host: node-1}
firstTimestamp: "2025-01-01T00:00:00Z"
lastTimestamp: "2025-01-01T00:01:00Z"
---
apiVersion: v1
kind: Event
metadata: {name: web.3}
involvedObject: {kind: Pod, name: web, namespace: api-diff}
eventTime: "2025-01-01T00:00:00.000000Z"
reason: Failed
message: failed
action: Pull
reportingComponent: example.com/tests
reportingInstance: one
series: {count: 2, lastObservedTime: "2025-01-01T00:01:00.000000Z"}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot, annotations: {kubernetes.io/enforce-mountable-secrets: "true"}}
automountServiceAccountToken: false
imagePullSecrets: [{name: registry}]
secrets: [{name: tokens, apiVersion: v1, kind: Secret, namespace: shop, uid: one, resourceVersion: "7", fieldPath: data}]
