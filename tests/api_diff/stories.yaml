# The material of sequences: an object, edits of it, strategic patches with directives, and statuses.
base:
  apiVersion: apps/v1
  kind: Deployment
  spec:
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
scale: true
statuses: [{replicas: 1}, {replicas: 2, conditions: [{type: Available, status: "True"}]}]
edits:
- spec: {replicas: 3}
- spec: {replicas: 5, minReadySeconds: 4}
- spec: {strategy: {type: Recreate}}
- spec: {strategy: {rollingUpdate: {maxSurge: 2}}}
- spec: {template: {metadata: {annotations: {restarted: now}}}}
- spec: {template: {spec: {nodeSelector: {disk: ssd}}}}
- spec: {template: {spec: {tolerations: [{key: a, operator: Exists}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:2"}]}}}
- spec: {template: {spec: {containers: [{name: proxy, image: "proxy:1", args: [a, b]}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:1", env: [{name: A, value: "1"}, {name: B, value: "2"}]}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:1", env: [{name: C, value: "3"}, {name: A, value: ""}]}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:1", ports: [{containerPort: 80, name: http}]}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:1", resources: {limits: {cpu: 0.5, memory: 1024Mi}}}]}}}
- spec: {template: {spec: {containers: [{name: web, image: "web:1", resources: {}, readinessProbe: {httpGet: {port: 80}}}]}}}
- spec: {template: {spec: {volumes: [{name: data, emptyDir: {}}]}}}
- spec: {template: {spec: {volumes: [{name: data, configMap: {name: settings}}]}}}
directives:
- spec: {template: {spec: {containers: [{name: proxy, $patch: delete}]}}}
- spec: {template: {spec: {containers: [{name: only, image: "only:1"}, {$patch: replace}]}}}
- spec: {template: {spec: {$setElementOrder/containers: [{name: web}, {name: proxy}], containers: [{name: proxy, image: "proxy:2"}]}}}
- spec: {strategy: {$retainKeys: [type], type: Recreate}}
- spec: {template: {spec: {volumes: [{name: data, $retainKeys: [name, secret], secret: {secretName: tokens}}]}}}
- spec: {template: {spec: {nodeSelector: {$patch: replace, pool: a}}}}
- spec: {template: {spec: {containers: [{image: "nameless:1"}]}}}
---
base:
  apiVersion: apps/v1
  kind: StatefulSet
  spec:
    selector: {matchLabels: {app: db}}
    template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: "db:1"}]}}
    volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
scale: true
statuses: [{replicas: 1}, {replicas: 2, readyReplicas: 1}]
edits:
- spec: {replicas: 3}
- spec: {updateStrategy: {rollingUpdate: {partition: 2}}}
- spec: {updateStrategy: {type: OnDelete}}
- spec: {persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}}
- spec: {template: {spec: {containers: [{name: db, image: "db:2"}]}}}
---
base:
  apiVersion: v1
  kind: Service
  spec: {selector: {app: web}, ports: [{name: http, port: 80}]}
statuses: [{conditions: [{type: Ready, status: "True", reason: Ready, message: "", lastTransitionTime: "2025-01-01T00:00:00Z"}]}]
edits:
- spec: {type: NodePort}
- spec: {type: ClusterIP}
- spec: {type: LoadBalancer, externalTrafficPolicy: Local}
- spec: {sessionAffinity: ClientIP}
- spec: {sessionAffinity: None}
- spec: {selector: {track: stable}}
- spec: {ports: [{name: http, port: 80, targetPort: 8080}]}
- spec: {ports: [{name: https, port: 443}]}
- spec: {ports: [{name: dns, port: 53, protocol: UDP}]}
directives:
- spec: {ports: [{port: 443, $patch: delete}]}
---
base: {apiVersion: v1, kind: ConfigMap, data: {a: "1"}}
edits:
- data: {a: "2"}
- data: {b: "1", c: ""}
- data: {b: "2"}
- binaryData: {d: aGVsbG8=}
directives:
- data: {$patch: replace, z: "1"}
- data: {$patch: delete}
---
base: {apiVersion: v1, kind: Secret, data: {a: YQ==}}
edits:
- data: {a: Yg==}
- stringData: {a: c}
- stringData: {b: d}
---
base:
  apiVersion: v1
  kind: Pod
  spec: {automountServiceAccountToken: false, containers: [{name: web, image: "web:1"}],
         tolerations: [{operator: Exists}]}
statuses:
- {phase: Running, podIP: 198.51.100.7}
- {conditions: [{type: example.com/ready, status: "True"}]}
- {conditions: [{type: Ready, status: "False"}]}
edits:
- spec: {containers: [{name: web, image: "web:2"}]}
- spec: {activeDeadlineSeconds: 100}
- spec: {activeDeadlineSeconds: 200}
---
base:
  apiVersion: v1
  kind: ServiceAccount
edits:
- secrets: [{name: a}]
- secrets: [{name: b}]
- imagePullSecrets: [{name: a}]
- automountServiceAccountToken: false
---
base:
  apiVersion: diff.example.com/v1
  kind: Widget
  spec: {id: first}
scale: true
statuses: [{replicas: 1}, {phase: Ready}]
edits:
- spec: {replicas: 3}
- spec: {tags: [a, b]}
- spec: {tags: [c, a]}
- spec: {args: [one]}
- spec: {ports: [{number: 80, name: http}]}
- spec: {ports: [{number: 53, protocol: UDP}]}
- spec: {settings: {colour: red}}
- spec: {settings: {size: large}}
- spec: {selector: {app: web}}
- spec: {selector: {track: stable}}
- spec: {free: {a: {b: 1}, list: [1]}}
- spec: {free: {a: {c: 2}}}
- spec: {enabled: null}
---
base: {apiVersion: stories.example.com/v1, kind: Shelf, spec: {name: first}}
scale: true
statuses:
- {count: 1, selector: a=b}
- {conditions: [{type: Full, status: "True"}]}
- {conditions: [{type: Clean, status: "False"}]}
edits:
- note: text
- spec: {size: {count: 2}}
- spec: {size: {unit: box}}
- spec: {numbers: [1, 2]}
- spec: {numbers: [3, 1]}
- spec: {words: ["a<b", "é", c]}
- spec: {words: []}
- spec: {steps: [{name: a, run: x}]}
- spec: {steps: [{name: b, run: "y"}]}
- spec: {rows: [{name: a}, {name: b, height: 2}]}
- spec: {rows: [{name: c, tags: [x]}, {name: a, tags: ["y"], notes: {k: v}}]}
- spec: {rows: [{name: b, notes: {}}, {name: a, height: 3}]}
- spec: {rooms: {east: {floor: 1}}}
- spec: {rooms: {east: {wing: b}, west: {}}}
- spec: {groups: {a: [x], b: []}}
- spec: {origin: {country: a}}
- spec: {origin: {city: b}}
- spec: {optional: {a: x}}
- spec: {optional: null}
- spec: {anything: 1}
- spec: {anything: {a: {b: [1]}}}
- spec: {partly: {known: [a], other: {deep: 1}}}
- spec: {partly: {known: [b]}}
- spec: {embedded: {apiVersion: v1, kind: Thing, metadata: {name: a, labels: {a: b}, finalizers: [a.b/c]}, data: {a: b}}}
---
base: {apiVersion: stories.example.com/v1, kind: Note, title: first}
edits:
- title: second
- status: {phase: Draft}
- spec: {a: {b: 1}}
- spec: {a: {c: true}, d: [1, {e: 2}]}
- spec: {a: 2}
- spec: {a: {}, g: 1}
- spec: {a: null, f: ""}
---
base:
  apiVersion: apps/v1
  kind: DaemonSet
  spec:
    selector: {matchLabels: {app: agent}}
    template: {metadata: {labels: {app: agent}}, spec: {containers: [{name: agent, image: "agent:1"}]}}
statuses: [{numberReady: 1}, {observedGeneration: 1, conditions: [{type: Odd, status: "True"}]}]
edits:
- spec: {updateStrategy: {type: OnDelete}}
- spec: {updateStrategy: {rollingUpdate: {maxUnavailable: 10%}}}
- spec: {template: {spec: {hostNetwork: true}}}
- spec: {template: {spec: {hostNetwork: false, serviceAccountName: agent}}}
- spec: {template: {spec: {securityContext: {runAsUser: 0}}}}
- spec: {template: {spec: {imagePullSecrets: [{name: a}, {name: b}]}}}
- spec: {template: {spec: {hostAliases: [{ip: 192.0.2.1, hostnames: [a]}]}}}
- spec: {template: {spec: {initContainers: [{name: one, image: "one:1"}, {name: two, image: "two:1"}]}}}
- spec: {template: {spec: {initContainers: [{name: three, image: "three:1"}, {name: one, image: "one:2"}]}}}
- spec: {template: {spec: {containers: [{name: agent, image: "agent:1", env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]}]}}}
- spec: {template: {spec: {containers: [{name: agent, image: "agent:1", env: [{name: NODE, value: a}]}]}}}
- spec: {template: {spec: {containers: [{name: agent, image: "agent:1", ports: [{containerPort: 53}, {containerPort: 53, protocol: UDP}]}]}}}
- spec: {template: {spec: {containers: [{name: agent, image: "agent:1", livenessProbe: {grpc: {port: 1}}, args: []}]}}}
- spec: {template: {spec: {topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]}}}
directives:
- spec: {template: {spec: {$setElementOrder/initContainers: [{name: two}, {name: one}]}}}
- spec: {template: {spec: {$setElementOrder/initContainers: [{name: four}, {name: two}], initContainers: [{name: four, image: "four:1"}, {name: one, $patch: delete}]}}}
- spec: {template: {spec: {$setElementOrder/initContainers: [{name: one}], initContainers: [{name: two, image: "two:2"}]}}}
- spec: {template: {spec: {initContainers: [{name: one, $patch: delete}, {name: five, image: "five:1"}]}}}
- spec: {template: {spec: {imagePullSecrets: [{$patch: replace}]}}}
- spec: {updateStrategy: {$retainKeys: [rollingUpdate], type: OnDelete}}
- spec: {template: {spec: {securityContext: {$patch: delete}}}}
- metadata: {$setElementOrder/finalizers: [example.com/two, example.com/three], finalizers: [example.com/three]}
---
base:
  apiVersion: apps/v1
  kind: ReplicaSet
  spec:
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
scale: true
statuses: [{replicas: 1}, {replicas: 2, readyReplicas: 1}]
edits:
- spec: {replicas: 0}
- spec: {replicas: 2}
- metadata: {ownerReferences: [{apiVersion: v1, kind: Thing, name: a, uid: "1"}]}
- metadata: {ownerReferences: [{apiVersion: v1, kind: Thing, name: b, uid: "2", controller: true}]}
---
base:
  apiVersion: v1
  kind: ReplicationController
  spec:
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
scale: true
statuses: [{replicas: 1}]
edits:
- spec: {replicas: 2}
- spec: {selector: {app: web}}
- spec: {template: {metadata: {labels: {tier: front}}}}
---
base:
  apiVersion: batch/v1
  kind: Job
  spec: {template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}}
statuses: [{startTime: "2025-01-01T00:00:00Z", active: 1}, {startTime: "2025-01-01T00:00:00Z", uncountedTerminatedPods: {succeeded: [a]}}]
edits:
- spec: {parallelism: 2}
- spec: {suspend: true}
- spec: {backoffLimit: 0}
- spec: {ttlSecondsAfterFinished: 10}
---
base:
  apiVersion: batch/v1
  kind: CronJob
  spec:
    schedule: "* * * * *"
    jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}}}
statuses: [{lastScheduleTime: "2025-01-01T00:00:00Z"}, {active: [{name: a}]}]
edits:
- spec: {suspend: true}
- spec: {schedule: "@daily"}
- spec: {jobTemplate: {metadata: {labels: {a: b}}}}
- spec: {jobTemplate: {spec: {template: {spec: {containers: [{name: other, image: "other:1"}]}}}}}
---
base:
  apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
statuses: [{desiredReplicas: 1}, {desiredReplicas: 2, conditions: [{type: AbleToScale, status: "True"}]}]
edits:
- spec: {minReplicas: 2}
- spec: {maxReplicas: 5}
- spec: {metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]}
- spec: {behavior: {scaleDown: {stabilizationWindowSeconds: 60}}}
---
base:
  apiVersion: autoscaling/v1
  kind: HorizontalPodAutoscaler
  spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
statuses: [{currentReplicas: 1, desiredReplicas: 1}]
edits:
- spec: {minReplicas: 2}
- spec: {targetCPUUtilizationPercentage: 50}
- spec: {targetCPUUtilizationPercentage: 70}
---
base: {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {selector: {matchLabels: {app: web}}}}
statuses: [{currentHealthy: 1}, {disruptedPods: {a: "2025-01-01T00:00:00Z"}}]
edits:
- spec: {minAvailable: 1}
- spec: {minAvailable: 50%}
- spec: {selector: {matchLabels: {tier: front}}}
---
base:
  apiVersion: v1
  kind: PersistentVolumeClaim
  spec: {storageClassName: none, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
statuses: [{phase: Bound, capacity: {storage: 1Gi}}, {conditions: [{type: Resizing, status: "True"}]}]
edits:
- spec: {volumeName: disk}
- spec: {resources: {requests: {storage: 1024Mi}}}
- spec: {volumeMode: Filesystem}
---
base:
  apiVersion: v1
  kind: PersistentVolume
  spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /data}}
statuses: [{message: text}, {reason: Odd}]
edits:
- spec: {claimRef: {namespace: a, name: a}}
- spec: {claimRef: {namespace: a, name: a, uid: "1"}}
- spec: {persistentVolumeReclaimPolicy: Delete}
- spec: {mountOptions: [ro]}
---
base: {apiVersion: v1, kind: Node}
statuses:
- {capacity: {cpu: "2"}}
- {addresses: [{type: InternalIP, address: 192.0.2.1}, {type: Hostname, address: a}]}
- {conditions: [{type: Ready, status: "True"}], nodeInfo: {architecture: amd64}}
- {daemonEndpoints: {kubeletEndpoint: {Port: 10250}}, images: [{names: [a]}]}
edits:
- spec: {unschedulable: true}
- spec: {unschedulable: false}
- spec: {podCIDR: 198.51.100.0/24}
- spec: {taints: [{key: a, effect: NoSchedule}]}
---
base: {apiVersion: v1, kind: ResourceQuota, spec: {hard: {example.com/things: "1"}}}
statuses: [{hard: {example.com/things: "1"}, used: {example.com/things: "0"}}]
edits:
- spec: {hard: {example.com/things: "2"}}
- spec: {hard: {example.com/others: 1000}}
---
base: {apiVersion: v1, kind: Endpoints}
edits:
- subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
- subsets: [{addresses: [{ip: 192.0.2.2}], ports: [{port: 80}]}]
---
base: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4}
edits:
- endpoints: [{addresses: [192.0.2.1]}]
- endpoints: []
- ports: [{port: 80}]
---
base: {apiVersion: v1, kind: Event, involvedObject: {namespace: api-diff, name: web}, reason: Started}
edits:
- message: one
- message: two
- count: 2
- source: {component: a}
- lastTimestamp: "2025-01-01T00:00:00Z"
---
base: {apiVersion: coordination.k8s.io/v1, kind: Lease}
edits:
- spec: {holderIdentity: a, leaseDurationSeconds: 10}
- spec: {holderIdentity: ""}
- spec: {renewTime: "2025-01-01T00:00:00.000000Z"}
---
base:
  apiVersion: networking.k8s.io/v1
  kind: Ingress
  spec: {ingressClassName: web, defaultBackend: {service: {name: web, port: {number: 80}}}}
statuses: [{loadBalancer: {ingress: [{ip: 192.0.2.1}]}}]
edits:
- spec: {defaultBackend: {service: {name: other}}}
- spec: {defaultBackend: {service: {port: {number: 81}}}}
- spec: {rules: [{host: a.example.com}]}
- spec: {tls: [{secretName: a}]}
---
base: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: {matchLabels: {app: story}}}}
edits:
- spec: {podSelector: {matchLabels: {tier: front}}}
- spec: {ingress: [{ports: [{port: 80}]}]}
- spec: {egress: [{}]}
- spec: {policyTypes: [Egress]}
---
base: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole}
edits:
- rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
- rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
- aggregationRule: {clusterRoleSelectors: [{matchLabels: {story: "yes"}}]}
---
base: {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: none}}
edits:
- subjects: [{kind: User, name: a}]
- subjects: [{kind: ServiceAccount, name: b}]
---
base: {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {attachRequired: false}}
edits:
- spec: {requiresRepublish: true}
- spec: {volumeLifecycleModes: [Persistent]}
- spec: {tokenRequests: [{audience: a}]}
---
base: {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: a.example.com, nodeID: a}]}}
edits:
- spec: {drivers: [{name: b.example.com, nodeID: b}]}
- spec: {drivers: [{name: c.example.com, nodeID: c, topologyKeys: [zone]}]}
---
base: {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 0}
edits:
- description: text
- globalDefault: false
---
base:
  apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  webhooks: [&hook {name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: none, name: none}}}]
edits:
- webhooks: [{<<: *hook, name: b.example.com}]
- webhooks: [{<<: *hook, clientConfig: {caBundle: YQ==, service: {namespace: none, name: none}}}]
- webhooks: [{<<: *hook, failurePolicy: Ignore, matchConditions: [{name: a, expression: "true"}]}]
