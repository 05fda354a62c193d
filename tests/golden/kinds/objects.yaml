# An object of each kind that release 0.3.0 stores. Most have as few fields as that release accepts, because later
# schemas may require more.
# The definition is the first object, so that its kind is served when it is needed.
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: ships.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {plural: ships, kind: Ship}
    versions:
      - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {masts: {type: integer}}}}}
- {apiVersion: v1, kind: Namespace}
- {apiVersion: v1, kind: Node}
- {apiVersion: v1, kind: ConfigMap, data: {a: b}}
- {apiVersion: v1, kind: Secret, data: {"a key with spaces": eA==}}
- {apiVersion: v1, kind: ServiceAccount}
- {apiVersion: v1, kind: Service, spec: {type: NodePort, selector: {app: a}, ports: [{port: 80}]}}
- {apiVersion: v1, kind: Endpoints, metadata: {name: manual}, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: Container, defaultRequest: {cpu: 1m}}]}}
- {apiVersion: v1, kind: Pod, spec: &pod {containers: &containers [{name: a, image: host, command: [sleep, "1"]}]}}
- {apiVersion: v1, kind: PodTemplate, template: &template {metadata: {labels: {app: a}}, spec: *pod}}
- {apiVersion: v1, kind: ReplicationController, spec: {template: *template}}
- apiVersion: v1
  kind: PersistentVolume
  spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv/a}}
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
- {apiVersion: apps/v1, kind: Deployment, spec: &workload {selector: &selector {matchLabels: {app: a}}, template: *template}}
- {apiVersion: apps/v1, kind: StatefulSet, spec: *workload}
- {apiVersion: apps/v1, kind: DaemonSet, spec: *workload}
- {apiVersion: apps/v1, kind: ControllerRevision, revision: 1}
- {apiVersion: batch/v1, kind: Job, spec: &job {template: {spec: {restartPolicy: Never, containers: *containers}}}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: 0 0 1 1 *, jobTemplate: {spec: *job}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: golden}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {minAvailable: 1, selector: *selector}}
- {apiVersion: coordination.k8s.io/v1, kind: Lease}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: a}
- {apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, spec: {signerName: example.com/s, request: aGk=}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  roleRef: &role {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: golden}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, roleRef: *role}
- {apiVersion: networking.k8s.io/v1, kind: Ingress}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass}
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy}
- {apiVersion: networking.k8s.io/v1, kind: IPAddress}
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR}
- {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema}
- {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaim}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate}
- {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, spec: {driver: example.com, pool: {name: a, generation: 1, resourceSliceCount: 1}}}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver}
- {apiVersion: storage.k8s.io/v1, kind: CSINode}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: example.com/a}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, spec: {attacher: a, nodeName: a, source: {}}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: a}
- {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration}
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  spec:
    matchConstraints: {resourceRules: [{apiGroups: [none], apiVersions: [v1], resources: [none], operations: [CREATE]}]}
    validations: [{expression: "true"}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  spec: {policyName: golden, validationActions: [Deny]}
- {apiVersion: example.com/v1, kind: Ship, masts: 3}
- {apiVersion: apps/v1, kind: ReplicaSet, spec: *workload}
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4}
- {apiVersion: v1, kind: Event, type: Normal, involvedObject: {kind: Pod, name: golden, namespace: default}}
# The quota is the last object, because no pod can be created until it has a status.
- {apiVersion: v1, kind: ResourceQuota, spec: {hard: {pods: "100"}}}
