apiVersion: v1
kind: Pod
metadata: {name: network-volumes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - {name: nfs, nfs: {server: nfs.example.com, path: /exports, readOnly: true}}
  - name: iscsi
    iscsi:
      targetPortal: 192.0.2.3:3260
      portals: ["192.0.2.4:3260"]
      iqn: iqn.2001-04.com.example:disk
      lun: 0
      iscsiInterface: eth0
      initiatorName: eui.0123456789ABCDEF
      chapAuthDiscovery: true
      chapAuthSession: true
      secretRef: {name: chap}
      fsType: ext4
      readOnly: true
  - {name: fc, fc: {targetWWNs: ["500a0982991b8dc5"], lun: 2, fsType: ext4, readOnly: true}}
  - {name: fc-ids, fc: {wwids: ["3600508b400105e21"]}}
---
apiVersion: v1
kind: Pod
metadata: {name: cloud-volumes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - {name: aws, awsElasticBlockStore: {volumeID: vol-1, partition: 1, fsType: ext4, readOnly: true}}
  - {name: gce, gcePersistentDisk: {pdName: disk, partition: 1, fsType: ext4, readOnly: true}}
  - name: azure-disk
    azureDisk:
      {diskName: disk, diskURI: /subscriptions/1/disk, kind: Managed, cachingMode: ReadOnly, fsType: xfs, readOnly: true}
  - {name: azure-file, azureFile: {secretName: azure, shareName: share, readOnly: true}}
  - {name: cinder, cinder: {volumeID: vol-1, fsType: ext4, readOnly: true, secretRef: {name: cinder}}}
  - {name: vsphere, vsphereVolume: {volumePath: disk.vmdk, fsType: ext4, storagePolicyName: gold, storagePolicyID: id}}
  - {name: portworx, portworxVolume: {volumeID: vol-1, fsType: ext4, readOnly: true}}
---
apiVersion: v1
kind: Pod
metadata: {name: removed-volumes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - name: cephfs
    cephfs: {monitors: ["192.0.2.5:6789"], path: /, user: admin, secretFile: /key, secretRef: {name: ceph}, readOnly: true}
  - name: rbd
    rbd: {monitors: ["192.0.2.5:6789"], image: disk, pool: kube, user: kube, keyring: /keyring, secretRef: {name: ceph},
          fsType: ext4, readOnly: true}
  - {name: flocker, flocker: {datasetName: data}}
  - {name: flocker-id, flocker: {datasetUUID: id}}
  - {name: git, gitRepo: {repository: repository, revision: main, directory: source}}
  - {name: gluster, glusterfs: {endpoints: gluster, path: data, readOnly: true}}
  - {name: photon, photonPersistentDisk: {pdID: disk, fsType: ext4}}
  - name: quobyte
    quobyte: {registry: "registry:7861", volume: data, user: root, group: root, tenant: tenant, readOnly: true}
  - name: scaleio
    scaleIO: {gateway: gateway, system: system, volumeName: data, secretRef: {name: scaleio}, sslEnabled: true,
              protectionDomain: domain, storagePool: pool, storageMode: ThickProvisioned, fsType: ext4, readOnly: true}
  - name: storageos
    storageos: {volumeName: data, volumeNamespace: shop, fsType: ext4, readOnly: true, secretRef: {name: storageos}}
---
apiVersion: v1
kind: Pod
metadata: {name: driver-volumes}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - name: csi
    csi: {driver: csi.example.com, fsType: ext4, readOnly: true, volumeAttributes: {size: small},
          nodePublishSecretRef: {name: csi}}
  - name: flex
    flexVolume: {driver: example/flex, fsType: ext4, readOnly: true, options: {size: small}, secretRef: {name: flex}}
  - name: scratch
    ephemeral:
      volumeClaimTemplate:
        metadata: {labels: {app: web}, annotations: {example.com/note: text}}
        spec:
          accessModes: [ReadWriteOnce]
          selector: {matchLabels: {disk: ssd}}
          resources: {requests: {storage: 1Gi}, limits: {storage: 2Gi}}
          volumeName: disk
          storageClassName: fast
          volumeMode: Filesystem
          volumeAttributesClassName: gold
          dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}
          dataSourceRef: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}
  - name: copy
    ephemeral:
      volumeClaimTemplate:
        spec:
          accessModes: [ReadWriteOnce]
          resources: {requests: {storage: 1Gi}}
          dataSourceRef: {kind: PersistentVolumeClaim, name: data, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: projected}
spec:
  automountServiceAccountToken: false
  containers: [{name: app, image: "app:1"}]
  volumes:
  - name: all
    projected:
      defaultMode: 288
      sources:
      - {configMap: {name: settings, optional: true, items: [{key: a, path: a}]}}
      - {secret: {name: tokens, optional: true, items: [{key: b, path: b}]}}
      - {downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
      - {serviceAccountToken: {audience: vault, expirationSeconds: 600, path: token}}
