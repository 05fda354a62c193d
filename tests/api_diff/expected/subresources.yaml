- deliberate: >-
    An apply or a strategic merge patch with a number that exceeds the 32 bits of its field is refused. Kubernetes keeps
    only 32 bits, and so may scale to another number.
  reason: The server must not store another number than the client sent.
  mode: ^subresource$
  case: '(apply|strategic patch) with too large: (spec\.replicas|status\.replicas|spec\.expirationSeconds) = \d+$'
  name: ^(too strict|other path|other details of 422|400 instead of 422)$
  quarterdeck: must be an integer from -2147483648 to 2147483647
- deliberate: An eviction whose options repeat `All` in `dryRun` is a dry run. Kubernetes answers 500.
  reason: Both lists of options ask for the same dry run, so the request is valid.
  mode: ^subresource$
  name: too lax
  kubernetes: '^500 .*Non-matching dry-run options .*: \[All\] and \[All All\]$'
- deliberate: Server-side apply of a custom resource's `scale` works also with null as the replicas. Kubernetes answers 500.
  reason: Kubernetes fails in an internal conversion, not because of a rule for the request.
  kind: ^Widget$
  mode: ^subresource$
  case: 'apply with null: spec\.replicas = null$'
  name: too lax
  kubernetes: ^500 .*request to convert CR to an invalid group/version
- gap: A resize that adds a container is refused without the errors in the images of the init containers.
  mode: ^subresource$
  case: '^resize: '
  name: cause missing
  path: ^spec\.initContainers\[\]\.image$
  quarterdeck: containers may not be added or removed on resize
- gap: In the answer to a request for a token with an empty list of audiences, nobody owns the default audiences.
  mode: ^subresource$
  case: 'spec\.audiences( = \[\]|\[0\] = absent)$'
  name: owner missing
  path: ^spec\.audiences$
- deliberate: A binding with a malformed label is refused. Kubernetes copies the label to the pod.
  reason: No selector could name that label.
  mode: ^subresource$
  name: ^(too strict|422 instead of 409)$
  quarterdeck: 'bindings\[0\]\.labels: Invalid value'
- deliberate: An apply or a strategic merge patch with a number that exceeds 64 bits is refused. In Kubernetes it overflows.
  reason: The server must not store another number than the client sent.
  mode: ^subresource$
  case: '(apply|strategic patch) with too large: \S+ = 9223372036854775808$'
  name: ^(too strict|other path|other details of 422|400 instead of 422)$
  quarterdeck: must be an integer from -9223372036854775808
