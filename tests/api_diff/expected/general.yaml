- version: addresses and networks must be in their strict form, without leading zeros or host bits
  name: too strict|cause extra|other path|other type
  case: '"(192\.0\.02\.1|198\.51\.100\.1/24)"'
- version: requests for tokens have attestations
  case: ^token with attestations
  name: warning missing
  kubernetes: ^unknown field "spec\.attestations"
- version: requests for tokens have attestations
  case: '^token with attestations: .*spec\.attestations'
  name: too strict
  quarterdeck: ^400 .*attestations
- deliberate: >-
    By default, pods of ReplicaSets and ReplicationControllers without persistent volumes tolerate an unreachable node
    for 0 s, not for 300 s, so that they are replaced at once.
  reason: Otherwise an application lacks the replicas of a dead machine for five minutes.
  kind: ^Pod$
  path: ^spec\.tolerations\[\]\.tolerationSeconds$
  kubernetes: ^300$
  quarterdeck: ^0$
- gap: >-
    Of warnings that exceed 4,096 characters together, other ones are left out, because their wording and order differ.
  kind: ^(Pod|PersistentVolume)$
  case: 'many entries: spec\.(affinity\.pod|nodeAffinity\.|containers\[0\]\.ports )'
  name: ^warning (extra|missing)$
  path: Affinity\.|\.ports\[\]$|^spec\.topologySpreadConstraints\[\]\.labelSelector$
- gap: >-
    Of warnings that exceed 4,096 characters together, other ones are left out, because their wording and order differ.
  case: 'pod-warned: many entries: \S*spec\.(initC|c)ontainers = '
  name: ^warning (extra|missing)$
- gap: The answer to a write never has the client's `selfLink`. Neither server stores that field.
  name: other value
  path: ^metadata\.selfLink$
  case: 'metadata\.selfLink = '
  quarterdeck: ^absent$
- gap: >-
    When a deletion removes the last finalizer, `foregroundDeletion`, the answer is the object without it. Kubernetes
    returns the object with the finalizer, and in a dry run an empty object.
  kind: ^VolumeAttachment$
  mode: ^deletion$
  case: 'finalizers \[''foregroundDeletion''\]; DELETE \{"propagationPolicy": "Background"\}$'
  name: other value
  path: ^metadata\.finalizers$
- gap: >-
    When a deletion removes the last finalizer, `foregroundDeletion`, the answer is the object without it. Kubernetes
    returns the object with the finalizer, and in a dry run an empty object.
  kind: ^CSIDriver$
  mode: ^deletion$
  case: 'finalizers \[''foregroundDeletion''\]; DELETE \{"orphanDependents": false, "dryRun": \["All"\]\}$'
  kubernetes: ^(absent|\[\])$
