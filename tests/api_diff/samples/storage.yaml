apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: api-diff}
provisioner: disk.example.com
parameters: {type: ssd}
mountOptions: [noatime]
reclaimPolicy: Retain
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
allowedTopologies: [{matchLabelExpressions: [{key: zone, values: [a, b]}]}]
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: api-diff}
spec: {attacher: disk.example.com, nodeName: node-1, source: {persistentVolumeName: disk-1}}
status:
  attached: true
  attachmentMetadata: {device: /dev/sdb}
  attachError: {message: busy, time: "2025-01-01T00:00:00Z"}
  detachError: {message: busy, time: "2025-01-01T00:00:00Z"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: api-diff-inline}
spec:
  attacher: disk.example.com
  nodeName: node-1
  source:
    inlineVolumeSpec:
      accessModes: [ReadWriteOnce]
      persistentVolumeReclaimPolicy: Retain
      volumeMode: Filesystem
      mountOptions: [noatime]
      csi: {driver: disk.example.com, volumeHandle: one}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: api-diff-newer}
spec: {attacher: disk.example.com, nodeName: node-1, source: {persistentVolumeName: disk-1}}
status: {attachError: {errorCode: 8}, detachError: {errorCode: 8}}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: api-diff.example.com}
spec:
  attachRequired: false
  podInfoOnMount: true
  volumeLifecycleModes: [Persistent, Ephemeral]
  storageCapacity: true
  fsGroupPolicy: File
  tokenRequests: [{audience: vault, expirationSeconds: 600}]
  requiresRepublish: true
  seLinuxMount: true
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: api-diff-newer.example.com}
spec:
  tokenRequests: [{audience: vault}]
  nodeAllocatableUpdatePeriodSeconds: 60
  serviceAccountTokenInSecrets: true
  preventPodSchedulingIfMissing: true
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: api-diff}
spec: {drivers: [{name: disk.example.com, nodeID: one, topologyKeys: [example.com/zone], allocatable: {count: 16}}]}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: api-diff-newer}
spec: {drivers: [{name: disk.example.com, nodeID: one}]}
status:
  storageHealth:
  - name: disk.example.com
    healthConditions:
    - {status: StorageDegraded, reason: Slow, message: slow, accessMode: ReadWriteOnce, volumeMode: Block, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: zone-a}
storageClassName: fast
nodeTopology: {matchLabels: {zone: a}, matchExpressions: [{key: beta.kubernetes.io/arch, operator: In, values: [amd64]}]}
capacity: 100Gi
maximumVolumeSize: 10Gi
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: api-diff}
driverName: disk.example.com
parameters: {iops: "3000"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: api-diff-all-sources}
refused: an inline volume has only a CSI source
spec:
  attacher: disk.example.com
  nodeName: node-1
  source:
    inlineVolumeSpec:
      accessModes: [ReadWriteOnce]
      awsElasticBlockStore: {volumeID: vol-1, fsType: ext4, partition: 1, readOnly: true}
      azureDisk: {diskName: data, diskURI: /subscriptions/one/disks/data, cachingMode: ReadOnly, fsType: xfs, readOnly: true,
        kind: Managed}
      azureFile: {secretName: keys, secretNamespace: shop, shareName: data, readOnly: true}
      capacity: {storage: 10Gi}
      cephfs: {monitors: [ceph.example.com], path: /data, user: shop, secretFile: /etc/secret, readOnly: true, secretRef: {
          name: keys, namespace: shop}}
      cinder: {volumeID: one, fsType: ext4, readOnly: true, secretRef: {name: keys, namespace: shop}}
      claimRef: {apiVersion: v1, kind: PersistentVolumeClaim, namespace: shop, name: data, uid: one, resourceVersion: '7',
        fieldPath: spec}
      csi: {driver: disk.example.com, volumeHandle: one, fsType: ext4, readOnly: true, volumeAttributes: {speed: fast},
        controllerPublishSecretRef: {name: keys, namespace: shop}, controllerExpandSecretRef: {name: keys, namespace: shop},
        nodeStageSecretRef: {name: keys, namespace: shop}, nodePublishSecretRef: {name: keys, namespace: shop},
        nodeExpandSecretRef: {name: keys, namespace: shop}}
      fc: {wwids: [3600508b400105e21], targetWWNs: [500a0982991b8dc5], lun: 2, fsType: ext4, readOnly: true}
      flexVolume: {driver: example.com/flex, fsType: ext4, readOnly: true, options: {speed: fast}, secretRef: {name: keys,
          namespace: shop}}
      flocker: {datasetUUID: one, datasetName: data}
      gcePersistentDisk: {pdName: disk, fsType: ext4, partition: 1, readOnly: true}
      glusterfs: {endpoints: gluster, endpointsNamespace: shop, path: data, readOnly: true}
      hostPath: {path: /mnt/data, type: DirectoryOrCreate}
      iscsi: {targetPortal: iscsi.example.com, iqn: 'iqn.2001-04.com.example:disk', lun: 1, iscsiInterface: eth, fsType: ext4,
        readOnly: true, portals: [other.example.com], chapAuthDiscovery: true, chapAuthSession: true, initiatorName: eui.0123456789abcdef,
        secretRef: {name: keys, namespace: shop}}
      local: {path: /mnt/disk, fsType: ext4}
      mountOptions: [noatime]
      nfs: {server: nfs.example.com, path: /exports, readOnly: true}
      nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: beta.kubernetes.io/os, operator: In, values: [
                    linux]}], matchFields: [{key: metadata.name, operator: In, values: [node-1]}]}]}}
      persistentVolumeReclaimPolicy: Recycle
      photonPersistentDisk: {pdID: one, fsType: ext4}
      portworxVolume: {volumeID: one, fsType: ext4, readOnly: true}
      quobyte: {registry: 'quobyte.example.com:7861', volume: data, user: shop, group: shop, tenant: shop, readOnly: true}
      rbd: {monitors: [ceph.example.com], image: data, fsType: ext4, pool: fast, user: shop, keyring: /etc/keyring,
        readOnly: true, secretRef: {name: keys, namespace: shop}}
      scaleIO: {gateway: scaleio.example.com, system: one, sslEnabled: true, protectionDomain: a, storagePool: b, storageMode: ThickProvisioned,
        volumeName: data, fsType: ext4, readOnly: true, secretRef: {name: keys, namespace: shop}}
      storageClassName: local
      storageos: {volumeName: data, volumeNamespace: shop, fsType: ext4, readOnly: true, secretRef: {apiVersion: v1, kind: Secret,
          name: keys, namespace: shop, uid: one, resourceVersion: '7', fieldPath: data}}
      volumeAttributesClassName: gold
      volumeMode: Filesystem
      vsphereVolume: {volumePath: disk.vmdk, fsType: ext4, storagePolicyName: gold, storagePolicyID: one}
