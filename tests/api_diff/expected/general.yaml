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
  name: ^warning beyond the limit$
- gap: The answer to a write never has the client's `selfLink`. Neither server stores that field.
  name: other value
  path: ^metadata\.selfLink$
  case: 'metadata\.selfLink = '
  quarterdeck: ^absent$
- &dry-run
  deliberate: >-
    A dry run of a deletion that removes the last finalizer, `foregroundDeletion` or `orphan`, gets the answer of the real
    deletion. Kubernetes answers with an empty object.
  reason: A dry run must show what the request would do.
  mode: ^deletion$
  case: '(foregroundDeletion|Foreground|[Oo]rphan).*; DELETE (?=[^;]*"dryRun": \[?"All")[^;]*("Background"|"orphanDependents": "?false)[^;]*$'
  name: ^(other value|empty or absent|generation|owners recorded)$
  kubernetes: ^(absent|""|\[\]|null|0)$
- <<: *dry-run
  name: ^other kind$
  kubernetes: ^"\w+"$
  quarterdeck: ^"Status"$
