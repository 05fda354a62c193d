apiVersion: v1
kind: Pod
metadata: {name: basics, labels: {app: web}}
spec:
  restartPolicy: OnFailure
  terminationGracePeriodSeconds: 20
  activeDeadlineSeconds: 600
  serviceAccountName: default
  automountServiceAccountToken: true
  enableServiceLinks: false
  imagePullSecrets: [{name: registry}]
  readinessGates: [{conditionType: example.com/ready}]
  os: {name: linux}
  initContainers:
  - {name: prepare, image: "busybox:1.36", command: [sh, -c, "true"]}
  - {name: sidecar, image: "envoy:1", restartPolicy: Always, readinessProbe: {tcpSocket: {port: 9901}}}
  containers:
  - name: web
    image: nginx:1.27
    imagePullPolicy: IfNotPresent
    args: [--verbose]
    workingDir: /srv
    stdin: true
    terminationMessagePath: /dev/termination-log
    terminationMessagePolicy: FallbackToLogsOnError
    ports:
    - {name: http, containerPort: 8080, protocol: TCP}
    - {name: dns, containerPort: 5353, hostPort: 5353, hostIP: 192.0.2.1, protocol: UDP}
status:
  phase: Running
  hostIP: 192.0.2.9
  hostIPs: [{ip: 192.0.2.9}]
  podIP: 198.51.100.7
  podIPs: [{ip: 198.51.100.7}]
  startTime: "2025-01-01T00:00:00Z"
  qosClass: BestEffort
  conditions: [{type: Ready, status: "True", lastTransitionTime: "2025-01-01T00:00:00Z"}]
  containerStatuses:
  - {name: web, image: "nginx:1.27", imageID: "", ready: true, restartCount: 1,
     state: {running: {startedAt: "2025-01-01T00:00:00Z"}}}
---
apiVersion: v1
kind: Pod
metadata: {name: environment}
spec:
  automountServiceAccountToken: false
  containers:
  - name: app
    image: app
    env:
    - {name: PLAIN, value: text}
    - {name: POD, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
    - {name: LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
    - {name: MEMORY, valueFrom: {resourceFieldRef: {containerName: app, resource: limits.memory, divisor: 1Mi}}}
    - {name: SETTING, valueFrom: {configMapKeyRef: {name: settings, key: mode, optional: true}}}
    - {name: TOKEN, valueFrom: {secretKeyRef: {name: tokens, key: api}}}
    envFrom:
    - {prefix: APP_, configMapRef: {name: settings}}
    - {secretRef: {name: tokens, optional: true}}
---
apiVersion: v1
kind: Pod
metadata: {name: resources}
spec:
  automountServiceAccountToken: false
  containers:
  - name: app
    image: app:latest
    resources:
      requests: {cpu: 250m, memory: 64Mi, ephemeral-storage: 1Gi, example.com/gpu: "1", hugepages-2Mi: 4Mi}
      limits: {cpu: "1", memory: 128Mi, ephemeral-storage: 2Gi, example.com/gpu: "1", hugepages-2Mi: 4Mi}
    resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}, {resourceName: memory, restartPolicy: RestartContainer}]
  - {name: only-limits, image: app, resources: {limits: {cpu: 500m, memory: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-resources}
spec:
  automountServiceAccountToken: false
  resources: {requests: {cpu: "1", memory: 1Gi}, limits: {cpu: "2", memory: 2Gi}}
  containers: [{name: app, image: app, resources: {requests: {cpu: 100m}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: probes}
spec:
  automountServiceAccountToken: false
  containers:
  - name: web
    image: web:1
    ports: [{name: http, containerPort: 80}]
    livenessProbe:
      httpGet: {path: /healthz, port: http, scheme: HTTPS, httpHeaders: [{name: X-Probe, value: live}]}
      initialDelaySeconds: 3
      timeoutSeconds: 2
      periodSeconds: 5
      successThreshold: 1
      failureThreshold: 4
      terminationGracePeriodSeconds: 10
    readinessProbe: {exec: {command: [cat, /ready]}, successThreshold: 2}
    startupProbe: {grpc: {port: 9000, service: health}}
    lifecycle: {postStart: {exec: {command: [touch, /ready]}}, preStop: {sleep: {seconds: 5}}}
  - name: cache
    image: cache:1
    livenessProbe: {tcpSocket: {port: 6379}}
    lifecycle: {preStop: {httpGet: {path: /quit, port: 8081}}}
---
apiVersion: v1
kind: Pod
metadata: {name: security}
spec:
  automountServiceAccountToken: false
  shareProcessNamespace: true
  hostUsers: true
  securityContext:
    runAsUser: 1000
    runAsGroup: 1000
    runAsNonRoot: true
    fsGroup: 2000
    fsGroupChangePolicy: OnRootMismatch
    supplementalGroups: [3000]
    supplementalGroupsPolicy: Strict
    seLinuxOptions: {level: "s0:c1,c2"}
    seLinuxChangePolicy: Recursive
    seccompProfile: {type: RuntimeDefault}
    appArmorProfile: {type: RuntimeDefault}
    sysctls: [{name: net.ipv4.tcp_syncookies, value: "1"}]
  containers:
  - name: app
    image: app:1
    securityContext:
      runAsUser: 1001
      privileged: false
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      procMount: Default
      capabilities: {add: [NET_BIND_SERVICE], drop: [ALL]}
      seccompProfile: {type: Localhost, localhostProfile: profiles/app.json}
      appArmorProfile: {type: Localhost, localhostProfile: app}
---
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  automountServiceAccountToken: false
  nodeName: node-1
  hostNetwork: true
  hostPID: true
  hostIPC: true
  dnsPolicy: ClusterFirstWithHostNet
  containers:
  - name: agent
    image: agent:1
    ports: [{containerPort: 9100, hostPort: 9100}]
    securityContext: {privileged: true}
    volumeMounts: [{name: root, mountPath: /host, mountPropagation: Bidirectional}]
  volumes: [{name: root, hostPath: {path: /var/lib, type: Directory}}]
---
apiVersion: v1
kind: Pod
metadata: {name: scheduling, labels: {app: web, track: stable}}
spec:
  automountServiceAccountToken: false
  schedulerName: default-scheduler
  priorityClassName: system-cluster-critical
  schedulingGates: [{name: example.com/quota}]
  nodeSelector: {disk: ssd}
  tolerations:
  - {key: dedicated, operator: Equal, value: web, effect: NoSchedule}
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
        - matchExpressions: [{key: zone, operator: In, values: [a]}, {key: cores, operator: Gt, values: ["4"]}]
          matchFields: [{key: metadata.name, operator: NotIn, values: [node-1]}]
      preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 10, preference: {matchExpressions: [{key: fast, operator: Exists}]}}
  containers: [{name: app, image: "app:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: label-keys, labels: {app: web, track: stable, tenant: a}}
spec:
  automountServiceAccountToken: false
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: zone, labelSelector: {matchLabels: {app: web}}, matchLabelKeys: [track], mismatchLabelKeys: [tenant]}
  topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}},
     matchLabelKeys: [track]}
  containers: [{name: app, image: "app:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: volumes}
spec:
  automountServiceAccountToken: false
  containers:
  - name: app
    image: app:1
    volumeMounts:
    - {name: scratch, mountPath: /scratch, subPath: work, mountPropagation: HostToContainer}
    - {name: settings, mountPath: /etc/app, subPathExpr: $(POD), readOnly: true, recursiveReadOnly: IfPossible}
  volumes:
  - {name: scratch, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
  - {name: settings, configMap: {name: settings, defaultMode: 420, items: [{key: a, path: dir/a, mode: 256}]}}
  - {name: tokens, secret: {secretName: tokens, defaultMode: 256, optional: true, items: [{key: a, path: a}]}}
  - {name: data, persistentVolumeClaim: {claimName: data, readOnly: true}}
  - name: facts
    downwardAPI:
      defaultMode: 420
      items:
      - {path: labels, fieldRef: {fieldPath: metadata.labels}}
      - {path: cpu, resourceFieldRef: {containerName: app, resource: limits.cpu, divisor: 1m}}
---
apiVersion: v1
kind: Pod
metadata: {name: network-volumes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - {name: nfs, nfs: {server: nfs.example.com, path: /exports}}
  - {name: iscsi, iscsi: {targetPortal: "192.0.2.3:3260", iqn: "iqn.2001-04.com.example:disk", lun: 0}}
  - {name: fc, fc: {targetWWNs: ["500a0982991b8dc5"], lun: 2}}
---
apiVersion: v1
kind: Pod
metadata: {name: devices}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1", volumeDevices: [{name: disk, devicePath: /dev/xvda}]}]
  volumes: [{name: disk, persistentVolumeClaim: {claimName: disk}}]
---
apiVersion: v1
kind: PodTemplate
metadata: {name: template}
template:
  metadata: {labels: {app: web}}
  spec: {containers: [{name: web, image: "web:1", ports: [{containerPort: 80}]}]}
