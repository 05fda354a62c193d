apiVersion: v1
kind: Pod
metadata: {name: newer-fields}
spec:
  automountServiceAccountToken: false
  hostnameOverride: web.example.com
  containers:
  - name: app
    image: app:1
    restartPolicy: Never
    restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]
    env: [{name: MODE, valueFrom: {fileKeyRef: {volumeName: scratch, path: app.env, key: MODE, optional: true}}}]
    resources: {requests: {example.com/gpu: "1"}, limits: {example.com/gpu: "1"}}
  volumes:
  - {name: scratch, emptyDir: {}}
  - {name: model, image: {reference: "model:1", pullPolicy: Never}}
  - name: certificates
    projected:
      sources:
      - {clusterTrustBundle: {name: roots, optional: true, path: roots.pem}}
      - {clusterTrustBundle: {signerName: example.com/signer, labelSelector: {matchLabels: {live: "yes"}}, path: ca.pem}}
      - podCertificate:
          signerName: example.com/signer
          keyType: ED25519
          maxExpirationSeconds: 3600
          credentialBundlePath: bundle.pem
          keyPath: key.pem
          certificateChainPath: chain.pem
          userAnnotations: {example.com/purpose: web}
status:
  allocatedResources: {cpu: 100m}
  resources: {requests: {cpu: 100m}}
  extendedResourceClaimStatus:
    resourceClaimName: extended
    requestMappings: [{containerName: app, resourceName: example.com/gpu, requestName: first}]
  containerStatuses:
  - name: app
    allocatedResourcesStatus: [{name: example.com/gpu, resources: [{resourceID: gpu-0, health: Unhealthy, message: hot}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: stop-signal}
spec:
  automountServiceAccountToken: false
  os: {name: linux}
  containers: [{name: app, image: "app:1", lifecycle: {stopSignal: SIGUSR1}}]
---
apiVersion: v1
kind: Pod
metadata: {name: alpha-fields}
spec:
  automountServiceAccountToken: false
  schedulingGroup: {podGroupName: group}
  evictionResponders: [{name: example.com/responder, priority: 1}]
  containers:
  - name: app
    image: app:1
    livenessProbe: {grpc: {port: 9000, mode: TLS}}
    readinessProbe: {httpGet: {port: 80, protocol: HTTP2}}
    volumeMounts: [{name: scratch, mountPath: /scratch, bindMountOptions: [noexec]}]
  volumes:
  - {name: scratch, emptyDir: {mode: 448}}
  - {name: settings, configMap: {name: settings, defaultUser: 1, items: [{key: a, path: a, user: 1}]}}
  - {name: tokens, secret: {secretName: tokens, defaultUser: 1}}
  - {name: facts, downwardAPI: {defaultUser: 1, items: [{path: name, user: 1, fieldRef: {fieldPath: metadata.name}}]}}
  - name: all
    projected:
      defaultUser: 1
      sources:
      - {serviceAccountToken: {path: token, user: 1}}
      - {clusterTrustBundle: {name: roots, path: roots.pem, user: 1}}
      - {podCertificate: {signerName: example.com/signer, keyType: ED25519, keyPath: key.pem, user: 1}}
status:
  nodeAllocatableResourceClaimStatuses:
  - resourceClaimName: claim
    containers: [app]
    mapping: [{name: cpu, quantity: "1"}]
    overhead: [{name: cpu, perPod: "1", perContainer: "1"}]
  volumeHealth:
  - name: scratch
    lastTransitionTime: "2025-01-01T00:00:00Z"
    healthConditions: [{status: Degraded, reason: Slow, message: slow}]
  containerStatuses:
  - name: app
    stopSignal: SIGTERM
    volumeMounts: [{name: scratch, mountPath: /scratch, volumeStatus: {image: {imageRef: "model:1"}}}]
