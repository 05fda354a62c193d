apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce, ReadOnlyMany]
  volumeMode: Filesystem
  storageClassName: fast
  volumeAttributesClassName: gold
  volumeName: disk-1
  selector: {matchLabels: {disk: ssd}, matchExpressions: [{key: zone, operator: In, values: [a]}]}
  resources: {requests: {storage: 2Gi}, limits: {storage: 4Gi}}
status:
  phase: Bound
  accessModes: [ReadWriteOnce]
  capacity: {storage: 2Gi}
  conditions:
  - {type: Resizing, status: "True", reason: Asked, message: resizing, lastProbeTime: "2025-01-01T00:00:00Z", lastTransitionTime: "2025-01-01T00:00:00Z"}
  allocatedResources: {storage: 2Gi}
  allocatedResourceStatuses: {storage: NodeResizePending}
  currentVolumeAttributesClassName: silver
  modifyVolumeStatus: {targetVolumeAttributesClassName: gold, status: InProgress}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: copy}
spec:
  accessModes: [ReadWriteOncePod]
  storageClassName: fast
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: yesterday}
  resources: {requests: {storage: 2Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: populated}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: fast
  dataSourceRef: {apiGroup: example.com, kind: Archive, name: yesterday, namespace: ""}
  resources: {requests: {storage: 2Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: block, annotations: {volume.beta.kubernetes.io/storage-class: fast}}
spec: {accessModes: [ReadWriteOnce], volumeMode: Block, resources: {requests: {storage: 2Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: newer}
spec: {accessModes: [ReadWriteOnce], storageClassName: fast, resources: {requests: {storage: 2Gi}}}
status:
  healthStatus:
    healthConditions: [{status: Degraded, reason: Slow, message: slow}]
    lastTransitionTime: "2025-01-01T00:00:00Z"
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-local}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Recycle
  storageClassName: local
  volumeMode: Filesystem
  local: {path: /mnt/disk, fsType: ext4}
  claimRef: {apiVersion: v1, kind: PersistentVolumeClaim, namespace: shop, name: data, uid: one, resourceVersion: "7", fieldPath: spec}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{key: beta.kubernetes.io/os, operator: In, values: [linux]}]
        matchFields: [{key: metadata.name, operator: In, values: [node-1]}]
status: {phase: Bound, reason: Claimed, message: claimed, lastPhaseTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-csi}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOncePod]
  persistentVolumeReclaimPolicy: Delete
  volumeMode: Block
  mountOptions: [noatime]
  volumeAttributesClassName: gold
  csi:
    driver: disk.example.com
    volumeHandle: one
    fsType: ext4
    readOnly: true
    volumeAttributes: {speed: fast}
    controllerPublishSecretRef: &keys {name: keys, namespace: shop}
    controllerExpandSecretRef: *keys
    nodeStageSecretRef: *keys
    nodePublishSecretRef: *keys
    nodeExpandSecretRef: *keys
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-nfs}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  nfs: {server: nfs.example.com, path: /exports, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-hostpath}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  hostPath: {path: /mnt/data, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-gcepersistentdisk}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  gcePersistentDisk: {pdName: disk, fsType: ext4, partition: 1, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-awselasticblockstore}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  awsElasticBlockStore: {volumeID: vol-1, fsType: ext4, partition: 1, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-glusterfs}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  glusterfs: {endpoints: gluster, endpointsNamespace: shop, path: data, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-rbd}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  rbd: {monitors: [ceph.example.com], image: data, fsType: ext4, pool: fast, user: shop, keyring: /etc/keyring, readOnly: true, secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-iscsi}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  iscsi:
    {targetPortal: iscsi.example.com, iqn: "iqn.2001-04.com.example:disk", lun: 1, iscsiInterface: eth, fsType: ext4, readOnly: true,
     portals: [other.example.com], chapAuthDiscovery: true, chapAuthSession: true, initiatorName: eui.0123456789abcdef,
     secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-cinder}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  cinder: {volumeID: one, fsType: ext4, readOnly: true, secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-cephfs}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  cephfs: {monitors: [ceph.example.com], path: /data, user: shop, secretFile: /etc/secret, readOnly: true, secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-fc}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  fc: {targetWWNs: [500a0982991b8dc5], lun: 2, fsType: ext4, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-fc-id}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  fc: {wwids: [3600508b400105e21]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-flocker}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  flocker: {datasetName: data}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-flocker-id}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  flocker: {datasetUUID: one}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-flexvolume}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  flexVolume: {driver: example.com/flex, fsType: ext4, readOnly: true, options: {speed: fast}, secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-azurefile}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  azureFile: {secretName: keys, secretNamespace: shop, shareName: data, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-vspherevolume}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  vsphereVolume: {volumePath: disk.vmdk, fsType: ext4, storagePolicyName: gold, storagePolicyID: one}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-quobyte}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  quobyte: {registry: "quobyte.example.com:7861", volume: data, user: shop, group: shop, tenant: shop, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-azuredisk}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  azureDisk: {diskName: data, diskURI: /subscriptions/one/disks/data, cachingMode: ReadOnly, fsType: xfs, readOnly: true, kind: Managed}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-photonpersistentdisk}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  photonPersistentDisk: {pdID: one, fsType: ext4}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-portworxvolume}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  portworxVolume: {volumeID: one, fsType: ext4, readOnly: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-scaleio}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  scaleIO:
    {gateway: scaleio.example.com, system: one, sslEnabled: true, protectionDomain: a, storagePool: b, storageMode: ThickProvisioned,
     volumeName: data, fsType: ext4, readOnly: true, secretRef: {name: keys, namespace: shop}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: api-diff-storageos}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  storageos:
    {volumeName: data, volumeNamespace: shop, fsType: ext4, readOnly: true,
     secretRef: {apiVersion: v1, kind: Secret, name: keys, namespace: shop, uid: one, resourceVersion: "7", fieldPath: data}}
