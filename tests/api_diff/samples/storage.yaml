apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: api-diff}
provisioner: disk.example.com
parameters: {type: ssd}
reclaimPolicy: Retain
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
allowedTopologies: [{matchLabelExpressions: [{key: zone, values: [a, b]}]}]
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: api-diff}
spec: {attacher: disk.example.com, nodeName: node-1, source: {persistentVolumeName: disk-1}}
