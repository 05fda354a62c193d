apiVersion: apps/v1
kind: Deployment
metadata: {name: rolling, labels: {app: web}, annotations: {example.com/note: text}}
spec:
  replicas: 2
  minReadySeconds: 5
  revisionHistoryLimit: 3
  progressDeadlineSeconds: 300
  paused: true
  selector: {matchLabels: {app: web}, matchExpressions: [{key: tier, operator: In, values: [front]}]}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 25%}}
  template:
    metadata: {labels: {app: web, tier: front}, annotations: {example.com/scrape: "true"}}
    spec:
      restartPolicy: Always
      serviceAccountName: web
      priorityClassName: high
      containers: [{name: web, image: "web:1", resources: {limits: {cpu: 500m, memory: 1Gi}}}]
status:
  observedGeneration: 1
  replicas: 2
  updatedReplicas: 2
  readyReplicas: 2
  availableReplicas: 1
  unavailableReplicas: 1
  collisionCount: 1
  conditions:
  - {type: Available, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z",
     lastUpdateTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: recreate}
spec:
  selector: {matchLabels: {app: db}}
  strategy: {type: Recreate}
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db}]}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: replicas}
spec:
  replicas: 1
  minReadySeconds: 2
  selector: {matchLabels: {app: set}, matchExpressions: [{key: tier, operator: NotIn, values: [back]}]}
  template: {metadata: {labels: {app: set}}, spec: {containers: [{name: app, image: "app:1"}]}}
status:
  replicas: 2
  fullyLabeledReplicas: 2
  readyReplicas: 2
  availableReplicas: 1
  observedGeneration: 1
  conditions:
  - {type: ReplicaFailure, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  serviceName: db
  podManagementPolicy: Parallel
  minReadySeconds: 3
  revisionHistoryLimit: 5
  ordinals: {start: 1}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: db, image: "db:1", volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: fast, resources: {requests: {storage: 1Gi}}}
status:
  observedGeneration: 1
  replicas: 2
  readyReplicas: 1
  currentReplicas: 1
  updatedReplicas: 1
  availableReplicas: 1
  currentRevision: db-1
  updateRevision: db-2
  collisionCount: 1
  conditions:
  - {type: Tested, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: manual}
spec:
  updateStrategy: {type: OnDelete}
  selector: {matchExpressions: [{key: app, operator: In, values: [queue]}]}
  template:
    metadata: {labels: {app: queue}}
    spec:
      hostname: queue
      subdomain: queues
      containers: [{name: queue, image: "queue:1", volumeDevices: [{name: disk, devicePath: /dev/disk}]}]
      volumes: [{name: disk, emptyDir: {}}, {name: cache, emptyDir: {}}]
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: disk
      labels: {app: queue}
      annotations: {example.com/note: text}
      finalizers: [example.com/backup]
      ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: owner, uid: 6ba7b810-9dad-11d1-80b4-00c04fd430c8}]
    spec:
      accessModes: [ReadWriteOncePod]
      volumeMode: Block
      volumeName: disk
      volumeAttributesClassName: fast
      selector: {matchLabels: {disk: fast}, matchExpressions: [{key: zone, operator: In, values: [a]}]}
      resources: {requests: {storage: 1Gi}, limits: {storage: 2Gi}}
      dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly}
      dataSourceRef: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly}
    status:
      phase: Bound
      accessModes: [ReadWriteOncePod]
      capacity: {storage: 1Gi}
      allocatedResources: {storage: 2Gi}
      allocatedResourceStatuses: {storage: NodeResizePending}
      currentVolumeAttributesClassName: slow
      modifyVolumeStatus: {targetVolumeAttributesClassName: fast, status: Pending}
      conditions:
      - {type: Resizing, status: "True", reason: Tested, message: text,
         lastProbeTime: "2025-01-01T00:00:00Z", lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: manual, annotations: {deprecated.daemonset.template.generation: "3"}}
spec:
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: logs}}
  template: {metadata: {labels: {app: logs}}, spec: {containers: [{name: logs, image: "logs:1"}]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  minReadySeconds: 3
  revisionHistoryLimit: 4
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%, maxSurge: 0}}
  selector: {matchLabels: {app: agent}, matchExpressions: [{key: tier, operator: NotIn, values: [back]}]}
  template: {metadata: {labels: {app: agent}}, spec: {containers: [{name: agent, image: "agent:1"}]}}
status:
  observedGeneration: 1
  currentNumberScheduled: 1
  numberMisscheduled: 0
  desiredNumberScheduled: 2
  numberReady: 1
  updatedNumberScheduled: 1
  numberAvailable: 1
  numberUnavailable: 1
  collisionCount: 1
  conditions:
  - {type: Tested, status: "True", reason: Tested, message: text, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: db-1}
revision: 1
data: {spec: {image: "db:1"}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: terminating}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
status: {replicas: 1, terminatingReplicas: 2}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: terminating}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
status: {replicas: 1, terminatingReplicas: 2}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: several}
spec:
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 50%}}
  selector: {matchLabels: {app: db}}
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: "db:1"}]}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
      dataSourceRef: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly, namespace: backups}
    status:
      healthStatus:
        lastTransitionTime: "2025-01-01T00:00:00Z"
        healthConditions: [{status: Degraded, reason: Tested, message: text}]
