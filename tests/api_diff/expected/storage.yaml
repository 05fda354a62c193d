- {version: CSIDrivers have a new field, kind: CSIDriver, path: preventPodSchedulingIfMissing}
- version: a change of an immutable field of a StorageClass is Invalid, not Forbidden
  kind: ^StorageClass$
  name: other type
  path: ^(parameters|provisioner|reclaimPolicy)$
  kubernetes: ^FieldValueForbidden
- version: an empty name of a driver is only reported as missing
  name: other type
  path: (attacher|driver|drivers\[\]\.name)$
  kubernetes: FieldValueInvalid
  quarterdeck: FieldValueRequired$
- version: the number of volumes that a CSINode can attach may change
  kind: ^CSINode$
  name: too lax|cause missing
  path: ^spec\.drivers$
  case: allocatable
- {version: CSINodes have a status, kind: ^CSINode$, name: empty or absent, path: '^(items\[\]\.)?status$'}
- {version: CSINodes have a status, kind: ^CSINode$, name: warning missing, kubernetes: ^unknown field "status"}
- version: an update of a VolumeAttachment checks the form of the volume's name too
  kind: ^VolumeAttachment$
  name: other type
  path: persistentVolumeName$
  quarterdeck: FieldValueInvalid
- version: an update of a VolumeAttachment checks the form of the volume's name too
  kind: ^VolumeAttachment$
  mode: ^update$
  name: cause extra
  path: ^spec\.source\.persistentVolumeName$
  kubernetes: field is immutable$
