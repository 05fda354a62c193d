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
