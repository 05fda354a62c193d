# Valid requests to subresources. The objects in `given` are stored first, with their statuses, and the request goes to
# the first of them. The body of a PUT is merged into what the client reads.
name: scale of a Deployment
subresource: scale
method: PUT
body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: scaled}, spec: {replicas: 3}}
given:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: scaled, labels: {app: web}}
  spec:
    selector: {matchLabels: {app: web}, matchExpressions: [{key: tier, operator: In, values: [front, back]}]}
    template: {metadata: {labels: {app: web, tier: front}}, spec: {containers: [{name: web, image: "web:1"}]}}
  status: {replicas: 1}
---
name: scale of a ReplicaSet
subresource: scale
method: PUT
body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: scaled}, spec: {replicas: 0}, status: {replicas: 5}}
given:
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: scaled}
  spec:
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
name: scale of a StatefulSet
subresource: scale
method: PUT
body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: scaled, labels: {a: b}}, spec: {replicas: 2}}
given:
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: scaled}
  spec:
    replicas: 0
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
name: scale of a ReplicationController
subresource: scale
method: PUT
body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: scaled}, spec: {replicas: 2}}
given:
- apiVersion: v1
  kind: ReplicationController
  metadata: {name: scaled}
  spec:
    template: {metadata: {labels: {app: web, tier: front}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
name: scale of a custom resource
subresource: scale
method: PUT
body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: scaled}, spec: {replicas: 2}}
given:
- {apiVersion: diff.example.com/v1, kind: Widget, metadata: {name: scaled}, spec: {id: first}, status: {replicas: 1}}
---
name: eviction without a budget
subresource: eviction
method: POST
body:
  apiVersion: policy/v1
  kind: Eviction
  metadata: {name: evicted, namespace: api-diff}
  deleteOptions: {apiVersion: v1, kind: DeleteOptions, gracePeriodSeconds: 5, propagationPolicy: Background}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted}
  spec: {nodeName: node-1, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
  status: {phase: Running}
---
name: eviction as a dry run
subresource: eviction
method: POST
body:
  apiVersion: policy/v1
  kind: Eviction
  metadata: {name: evicted}
  deleteOptions: {dryRun: [All], orphanDependents: false, ignoreStoreReadErrorWithClusterBreakingPotential: false}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted}
  spec: {tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
---
name: eviction of another pod of that name
subresource: eviction
method: POST
body:
  apiVersion: policy/v1
  kind: Eviction
  metadata: {name: evicted}
  deleteOptions: {preconditions: {uid: other, resourceVersion: "1"}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted}
  spec: {tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
---
name: eviction within a budget
subresource: eviction
method: POST
body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: evicted}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted, labels: {budget: free}}
  spec: {nodeName: node-1, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
  status: {phase: Running, conditions: [{type: Ready, status: "True"}]}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: free}
  spec: {minAvailable: 1, selector: {matchLabels: {budget: free}}}
  status: {observedGeneration: 1, disruptionsAllowed: 1, currentHealthy: 2, desiredHealthy: 1, expectedPods: 2}
---
name: eviction beyond a budget
subresource: eviction
method: POST
body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: evicted}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted, labels: {budget: used}}
  spec: {nodeName: node-1, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
  status: {phase: Running, conditions: [{type: Ready, status: "True"}]}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: used}
  spec: {minAvailable: 1, selector: {matchLabels: {budget: used}}}
  status: {observedGeneration: 1, disruptionsAllowed: 0, currentHealthy: 1, desiredHealthy: 1, expectedPods: 1}
---
name: eviction of an unready pod
subresource: eviction
method: POST
body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: evicted}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted, labels: {budget: unready}}
  spec: {nodeName: node-1, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
  status: {phase: Running}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: unready}
  spec: {minAvailable: 1, unhealthyPodEvictionPolicy: AlwaysAllow, selector: {matchLabels: {budget: unready}}}
---
name: eviction before the budget has a status
subresource: eviction
method: POST
body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: evicted}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: evicted, labels: {budget: new}}
  spec: {nodeName: node-1, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
  status: {phase: Running, conditions: [{type: Ready, status: "True"}]}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: new}
  spec: {maxUnavailable: 1, selector: {matchLabels: {budget: new}}}
---
name: binding
subresource: binding
method: POST
body:
  apiVersion: v1
  kind: Binding
  metadata: {name: bound, annotations: {example.com/by: tests}, labels: {example.com/zone: a}}
  target: {apiVersion: v1, kind: Node, name: node-1, namespace: other, uid: other, resourceVersion: "1", fieldPath: spec}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: bound}
  spec: {tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
---
name: binding of a gated pod
subresource: binding
method: POST
body: {apiVersion: v1, kind: Binding, metadata: {name: bound}, target: {name: node-1}}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: bound}
  spec:
    schedulingGates: [{name: example.com/quota}]
    tolerations: [{operator: Exists}]
    containers: [{name: web, image: "web:1"}]
---
name: token for a pod
subresource: token
method: POST
body:
  apiVersion: authentication.k8s.io/v1
  kind: TokenRequest
  spec:
    audiences: [vault]
    expirationSeconds: 3600
    boundObjectRef: {apiVersion: v1, kind: Pod, name: holder, uid: ""}
given:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot-of-pod}}
- apiVersion: v1
  kind: Pod
  metadata: {name: holder}
  spec: {serviceAccountName: robot-of-pod, tolerations: [{operator: Exists}], containers: [{name: web, image: "web:1"}]}
---
name: token for a secret
subresource: token
method: POST
body:
  apiVersion: authentication.k8s.io/v1
  kind: TokenRequest
  metadata: {name: holder, labels: {a: b}}
  spec: {boundObjectRef: {apiVersion: v1, kind: Secret, name: holder}}
given:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: holder}}
- {apiVersion: v1, kind: Secret, metadata: {name: holder}}
---
name: token with attestations
subresource: token
method: POST
body: {apiVersion: authentication.k8s.io/v1, kind: TokenRequest, spec: {attestations: {example.com/claim: [value]}}}
given:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: holder}}
---
name: finalize
subresource: finalize
method: PUT
body: {metadata: {labels: {a: b}}, spec: {finalizers: [example.com/keep, kubernetes]}, status: {phase: Terminating}}
given:
- {apiVersion: v1, kind: Namespace, metadata: {name: api-diff-finalized}}
---
name: approval
subresource: approval
method: PUT
body:
  metadata: {labels: {a: b}}
  spec: {expirationSeconds: 700}
  status: {conditions: [{type: Approved, status: "True", reason: Tested, message: by a test}]}
given:
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: api-diff-approved}
  spec:
    signerName: example.com/clients
    usages: [client auth]
    request: "\
      LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHUE1FTUNBUUF3RURFT01Bd0dBMVVFQXd3RllXeHBZMlV3S2pB\
      RkJnTXJaWEFESVFCLzlHSmJZOVRwVnFrNQpiSzVRbFhYVGhuVi9VamJaM3hWN1o4TkV3SUdnYjZBQU1BVUdBeXRsY0FOQkFIcWlN\
      YU81b2V3WDhBUUszV3REClFNUVlhYVQ2VzN2UnhIRmpnOU9XSGJ4dFlrQ0p6MGRPOW4xNTl0cndLV005cTF6cGVtWkhzLzFlRkRy\
      SXdNUW4KbXdnPQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K"
---
name: resize
subresource: resize
method: PUT
body:
  metadata: {labels: {a: b}}
  spec:
    initContainers:
    - {name: prepare, image: "web:1", resources: {requests: {cpu: 100m}}}
    - {name: sidecar, image: "web:1", restartPolicy: Always, resources: {requests: {cpu: 200m}}}
    containers:
    - name: web
      image: "web:1"
      resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
      resources:
        requests: {cpu: 500m, memory: 128Mi, ephemeral-storage: 1Gi}
        limits: {cpu: "1", memory: 256Mi}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: resized}
  spec:
    automountServiceAccountToken: false
    tolerations: [{operator: Exists}]
    initContainers:
    - {name: prepare, image: "web:1", resources: {requests: {cpu: 100m}}}
    - {name: sidecar, image: "web:1", restartPolicy: Always, resources: {requests: {cpu: 100m}}}
    containers:
    - name: web
      image: "web:1"
      resources:
        requests: {cpu: 250m, memory: 64Mi, ephemeral-storage: 1Gi}
        limits: {cpu: "1", memory: 128Mi}
---
name: resize of a guaranteed pod
subresource: resize
method: PUT
body:
  spec:
    containers: [{name: web, image: "web:1", resources: {requests: {cpu: "2", memory: 1Gi}, limits: {cpu: "2", memory: 1Gi}}}]
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: resized}
  spec:
    automountServiceAccountToken: false
    restartPolicy: Never
    tolerations: [{operator: Exists}]
    containers: [{name: web, image: "web:1", resources: {limits: {cpu: "1", memory: 2Gi}}}]
---
name: ephemeral containers
subresource: ephemeralcontainers
method: PUT
body:
  metadata: {labels: {a: b}}
  spec:
    activeDeadlineSeconds: 60
    ephemeralContainers:
    - name: debugger
      image: busybox:1.36
      imagePullPolicy: Never
      targetContainerName: web
      command: [sh]
      args: [-x]
      workingDir: /tmp
      stdin: true
      stdinOnce: true
      tty: true
      terminationMessagePath: /dev/log
      terminationMessagePolicy: File
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      envFrom: [{configMapRef: {name: settings}}]
      volumeMounts: [{name: scratch, mountPath: /scratch}]
      securityContext: {runAsUser: 0, capabilities: {add: [SYS_PTRACE]}}
    - {name: second, image: busybox}
given:
- apiVersion: v1
  kind: Pod
  metadata: {name: debugged}
  spec:
    automountServiceAccountToken: false
    tolerations: [{operator: Exists}]
    containers: [{name: web, image: "web:1"}]
    volumes: [{name: scratch, emptyDir: {}}]
