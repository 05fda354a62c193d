# The objects of both servers. Each one exists for the nodes n1 and n2, whose name replaces NODE.
- {apiVersion: v1, kind: Node, metadata: {name: NODE}, spec: {taints: [{key: reserved, effect: NoSchedule}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: NODE}, spec: {drivers: []}}
- {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: NODE, namespace: kube-node-lease}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: NODE, namespace: team}}
- {apiVersion: v1, kind: Secret, metadata: {name: NODE, namespace: team}}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: NODE, namespace: team}}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: NODE}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 1Gi}
    csi: {driver: example.com, volumeHandle: NODE}
    claimRef: {namespace: team, name: NODE}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: NODE, namespace: team}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, volumeName: NODE, storageClassName: ""}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  metadata: {name: NODE}
  spec: {attacher: example.com, nodeName: NODE, source: {persistentVolumeName: NODE}}
- apiVersion: v1
  kind: Pod
  metadata: {name: NODE, namespace: team}
  spec:
    nodeName: NODE
    serviceAccountName: NODE
    containers: [{name: main, image: none, envFrom: [{secretRef: {name: NODE}}, {configMapRef: {name: NODE}}]}]
    volumes: [{name: data, persistentVolumeClaim: {claimName: NODE}}]
