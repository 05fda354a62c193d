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
    stdinOnce: true
    tty: true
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
    - {name: TOKEN, valueFrom: {secretKeyRef: {name: tokens, key: api, optional: false}}}
    envFrom:
    - {prefix: APP_, configMapRef: {name: settings, optional: false}}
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
      httpGet: {path: /healthz, host: web.example.com, port: http, scheme: HTTPS, httpHeaders: [{name: X-Probe, value: live}]}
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
    livenessProbe: {tcpSocket: {host: localhost, port: 6379}}
    lifecycle: {postStart: {tcpSocket: {port: 6379}}, preStop: {httpGet: {path: /quit, port: 8081}}}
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
    seLinuxOptions: {user: system_u, role: system_r, type: container_t, level: "s0:c1,c2"}
    seLinuxChangePolicy: Recursive
    seccompProfile: {type: RuntimeDefault}
    appArmorProfile: {type: RuntimeDefault}
    sysctls: [{name: net.ipv4.tcp_syncookies, value: "1"}]
  containers:
  - name: app
    image: app:1
    securityContext:
      runAsUser: 1001
      runAsGroup: 1001
      runAsNonRoot: true
      seLinuxOptions: {level: s0}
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
  - {name: settings, configMap: {name: settings, optional: true, defaultMode: 420, items: [{key: a, path: dir/a, mode: 256}]}}
  - {name: tokens, secret: {secretName: tokens, defaultMode: 256, optional: true, items: [{key: a, path: a}]}}
  - {name: data, persistentVolumeClaim: {claimName: data, readOnly: true}}
  - name: facts
    downwardAPI:
      defaultMode: 420
      items:
      - {path: labels, mode: 256, fieldRef: {fieldPath: metadata.labels}}
      - {path: cpu, resourceFieldRef: {containerName: app, resource: limits.cpu, divisor: 1m}}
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
---
apiVersion: v1
kind: ReplicationController
metadata: {name: replicas}
spec:
  replicas: 2
  minReadySeconds: 3
  selector: {app: web}
  template:
    metadata: {labels: {app: web, tier: front}}
    spec: {containers: [{name: web, image: "web:1"}]}
status:
  observedGeneration: 1
  replicas: 2
  fullyLabeledReplicas: 2
  readyReplicas: 2
  availableReplicas: 1
  conditions:
  - {type: ReplicaFailure, status: "True", reason: FailedCreate, message: no quota,
     lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: v1
kind: Pod
metadata: {name: names}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  serviceAccount: default
  hostname: web
  subdomain: shop
  setHostnameAsFQDN: true
  hostAliases: [{ip: 192.0.2.4, hostnames: [db.example.com]}, {ip: "2001:DB8::4", hostnames: [db]}]
  dnsPolicy: None
  dnsConfig:
    nameservers: [192.0.2.53]
    searches: [example.com, _tcp.my_zone.example.com.]
    options: [{name: ndots, value: "2"}, {name: edns0}]
---
apiVersion: v1
kind: Pod
metadata: {name: pod-affinity}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: zone
        labelSelector: {matchExpressions: [{key: app, operator: In, values: [db]}]}
        namespaces: [shop]
        namespaceSelector: {matchLabels: {team: a}}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 50, podAffinityTerm: {topologyKey: rack}}]
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {}}}
  topologySpreadConstraints:
  - {maxSkew: 2, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, minDomains: 2, nodeAffinityPolicy: Honor,
     nodeTaintsPolicy: Ignore, labelSelector: {matchExpressions: [{key: app, operator: NotIn, values: [db]}]}}
  - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway}
---
apiVersion: v1
kind: Pod
metadata: {name: classes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  priority: 0
  preemptionPolicy: PreemptLowerPriority
  runtimeClassName: api-diff-pods
  overhead: {cpu: 100m, memory: 64Mi}
---
apiVersion: v1
kind: Pod
metadata: {name: windows}
spec:
  automountServiceAccountToken: false
  os: {name: windows}
  hostNetwork: true
  securityContext:
    windowsOptions:
      {gmsaCredentialSpecName: web, gmsaCredentialSpec: "{}", runAsUserName: 'NT AUTHORITY\SYSTEM', hostProcess: true}
  containers:
  - {name: app, image: "app:1", securityContext: {windowsOptions: {hostProcess: true, runAsUserName: web}}}
  - {name: other, image: "registry.example.com:5000/team/other"}
---
apiVersion: v1
kind: Pod
metadata: {name: user-namespace}
spec:
  automountServiceAccountToken: false
  hostUsers: false
  securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}, {name: net/core/somaxconn, value: "64"}]}
  containers: [{name: app, image: "app:1", securityContext: {procMount: Unmasked}}]
---
apiVersion: v1
kind: Pod
metadata:
  name: annotations
  annotations:
    container.apparmor.security.beta.kubernetes.io/app: runtime/default
    container.apparmor.security.beta.kubernetes.io/confined: localhost/app
    container.seccomp.security.alpha.kubernetes.io/app: unconfined
    container.seccomp.security.alpha.kubernetes.io/confined: localhost/app.json
    seccomp.security.alpha.kubernetes.io/pod: docker/default
    controller.kubernetes.io/pod-deletion-cost: "-5"
    scheduler.alpha.kubernetes.io/critical-pod: ""
    scheduler.alpha.kubernetes.io/tolerations: '[{"key": "dedicated", "operator": "Exists"}]'
    pod.beta.kubernetes.io/init-containers: "[]"
spec:
  automountServiceAccountToken: false
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  containers:
  - {name: app, image: "app:1"}
  - name: confined
    image: app:1
    securityContext:
      appArmorProfile: {type: Localhost, localhostProfile: app}
      seccompProfile: {type: Localhost, localhostProfile: app.json}
---
apiVersion: v1
kind: Pod
metadata: {name: mirror, annotations: {kubernetes.io/config.mirror: abc}}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  nodeName: node-1
---
apiVersion: v1
kind: Pod
metadata: {name: warned}
spec:
  automountServiceAccountToken: false
  nodeSelector: {beta.kubernetes.io/os: linux}
  imagePullSecrets: [{name: one}, {name: one}]
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 1, preference: {matchExpressions: [{key: node-role.kubernetes.io/master, operator: In, values: [a]}]}}
  initContainers:
  - {name: first, image: app, ports: [{name: http, containerPort: 80, hostPort: 80}]}
  containers:
  - name: app
    image: app:1
    ports: [{name: http, containerPort: 80, hostPort: 80, hostIP: 192.0.2.1}, {containerPort: 80}]
    env: [{name: PATH, value: /bin}, {name: PATH, value: "$(PATH):/opt/bin"}]
    resources: {limits: {memory: 1500m}}
  volumes:
  - {name: files, configMap: {name: files, items: [{key: a, path: a}, {key: b, path: a/b}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: claims}
spec:
  automountServiceAccountToken: false
  restartPolicy: Never
  resourceClaims: [{name: gpu, resourceClaimName: shared-gpu}, {name: nic, resourceClaimTemplateName: nics}]
  initContainers: [{name: prepare, image: "app:1"}]
  containers: [{name: app, image: "app:1", resources: {claims: [{name: gpu}, {name: nic, request: port}]}}]
status:
  phase: Failed
  reason: Evicted
  message: The node was low on memory.
  observedGeneration: 1
  nominatedNodeName: node-2
  resize: InProgress
  podIP: 198.51.100.7
  podIPs: [{ip: 198.51.100.7}, {ip: "2001:db8::7"}]
  resourceClaimStatuses: [{name: nic, resourceClaimName: claims-nic-1}]
  conditions:
  - {type: example.com/ready, status: "False", reason: Waiting, message: not yet, observedGeneration: 1,
     lastProbeTime: "2025-01-01T00:00:00Z"}
  initContainerStatuses:
  - name: prepare
    image: app:1
    imageID: ""
    ready: false
    restartCount: 0
    state:
      terminated: {exitCode: 1, signal: 9, reason: Error, message: killed, containerID: "containerd://1",
                   startedAt: "2025-01-01T00:00:00Z", finishedAt: "2025-01-01T00:01:00Z"}
  containerStatuses:
  - name: app
    image: app:1
    imageID: app@sha256:0
    containerID: containerd://2
    ready: false
    started: false
    restartCount: 0
    state: {waiting: {reason: PodInitializing, message: waits}}
    lastState: {terminated: {exitCode: 0}}
    allocatedResources: {cpu: 100m}
    resources: {requests: {cpu: 100m}, limits: {cpu: 200m}}
    user: {linux: {uid: 1000, gid: 1000, supplementalGroups: [3000]}}
    volumeMounts: [{name: data, mountPath: /data, readOnly: true, recursiveReadOnly: Disabled}]
  ephemeralContainerStatuses:
  - {name: debug, image: busybox, imageID: "", ready: false, restartCount: 0, state: {terminated: {exitCode: 0}}}
---
apiVersion: v1
kind: Pod
metadata: {name: ephemeral-containers}
refused: only the subresource adds ephemeral containers
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  ephemeralContainers:
  - name: debug
    image: busybox
    imagePullPolicy: Always
    targetContainerName: app
    command: [sh]
    args: [-i]
    workingDir: /
    stdin: true
    stdinOnce: true
    tty: true
    env: [{name: MODE, value: debug}]
    envFrom: [{configMapRef: {name: settings}}]
    terminationMessagePath: /dev/termination-log
    terminationMessagePolicy: File
    securityContext: {runAsUser: 0}
    volumeMounts: [{name: scratch, mountPath: /scratch, subPath: debug}]
    volumeDevices: [{name: missing, devicePath: /dev/xvda}]
    ports: [{containerPort: 80}]
    resources: {limits: {cpu: 100m}}
    resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
    livenessProbe: {exec: {command: ["true"]}}
    readinessProbe: {exec: {command: ["true"]}}
    startupProbe: {exec: {command: ["true"]}}
    lifecycle: {preStop: {exec: {command: ["true"]}}}
  volumes: [{name: scratch, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: restarting-ephemeral-container}
refused: ephemeral containers never restart
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  ephemeralContainers:
  - name: debug
    image: busybox
    restartPolicy: Never
    restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [1]}}]
---
apiVersion: v1
kind: Pod
metadata: {name: pod-level-claims}
refused: only containers have claims
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  resourceClaims: [{name: gpu, resourceClaimName: shared-gpu}]
  resources: {claims: [{name: gpu, request: first}]}
