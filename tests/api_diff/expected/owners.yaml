- deliberate: Server-side apply of a custom resource's `scale` works also if nobody owns the replicas. Kubernetes then answers 500.
  reason: The request is valid, and Kubernetes accepts it for built-in kinds.
  mode: sequence|subresource
  kubernetes: ^500 .*failed to create manager for existing fields
- gap: >-
    For the owners of fields, a list that a client sends empty equals an absent one, as it does in the stored object.
    Kubernetes tells them apart for the few lists that it writes as `null`, such as the `endpoints` of an EndpointSlice.
  kind: EndpointSlice|Role|CSINode
  name: ^owner
  path: ^(endpoints|ports|rules|spec\.drivers)$
- deliberate: >-
    A write of `scale` that does not change the replicas leaves their owner alone. Kubernetes splits that owner's entry
    in two, and loses the part with the replicas at the next write.
  reason: Kubernetes forgets an owner, and so misses later conflicts.
  mode: sequence
  case: (PUT|merge-patch|apply-patch)/scale by
  name: owner extra
  path: ^spec\.(replicas|size\.count)$
  quarterdeck: ^(?!autoscaler/)[\w-]+/Update/
- deliberate: The `scale` of a custom resource without replicas shows 0. Kubernetes answers 500.
  reason: The object is valid, and a client must be able to read its scale in order to set it.
  mode: sequence|subresource
  kubernetes: ^500 .*the spec replicas field .* does not exist
- gap: >-
    When a write of a pod's status leaves out `observedGeneration`, the stored value stays, and so does its owner.
    Kubernetes keeps the value without an owner.
  kind: ^Pod$
  name: owner extra
  path: ^status\.(conditions\[\]\.)?observedGeneration$
- gap: >-
    For the owners of fields, a list that a client sends empty equals an absent one, as it does in the stored object.
    Kubernetes tells them apart for the few lists that it writes as `null`, such as the `drivers` of a CSINode.
  kind: ^CSINode$
  case: 'spec\.drivers( = \[\]|\[0\] = absent)$'
  name: owners not recorded
- deliberate: A ServiceAccount with a nameless entry in `secrets` keeps its `managedFields`. Kubernetes loses them all.
  reason: Kubernetes forgets the owners, and so misses later conflicts.
  kind: ^ServiceAccount$
  case: 'secrets\[\d\]( = null|\.name = (""|absent))$'
  name: owners recorded
- gap: An apply with `managedFields` is refused also if an entry is unreadable. Kubernetes then ignores the whole list.
  mode: apply$
  case: 'metadata\.managedFields\[0\]( = null|\.time = .*)$'
  name: ^400 instead of (409|422)$
  quarterdeck: metadata\.managedFields must be nil$
- gap: A custom object keeps an entry of `managedFields` with a version that its kind lacks. Kubernetes drops the entry.
  kind: ^(Gizmo|Lamp|Widget)$
  case: 'metadata\.managedFields\[0\]\.apiVersion = '
  name: ^owners recorded$
- deliberate: >-
    An update that gives a ServiceAccount a nameless entry in `secrets` is recorded in its `managedFields`. Kubernetes
    leaves them as they were.
  reason: Kubernetes keeps the owner of an entry that is gone.
  kind: ^ServiceAccount$
  case: 'secrets\[\d\]( = null|\.name = (""|absent))$'
  name: ^owner (missing|extra)$
  path: ^secrets\[\]$
- gap: >-
    A client that writes `allocatable: {}` into a node's status owns the amounts that default to the capacity. In
    Kubernetes, it does so only if it leaves the field out.
  kind: ^Node$
  case: 'status\.allocatable = \{\}$'
  name: ^owner extra$
  path: ^status\.allocatable\.
- gap: After a patch that removes all annotations of a DaemonSet, nobody owns the one with the template's generation.
  kind: ^DaemonSet$
  mode: patch$
  case: ': metadata\.annotations = (null|absent)$'
  name: ^owner missing$
  path: ^metadata\.annotations\.(\.|deprecated\.daemonset\.template\.generation)$
- gap: >-
    An apply that has both a conflict and a wrong type for a time or for opaque parameters is refused for the type.
    Kubernetes reports the conflict first.
  mode: ^apply$
  name: ^400 instead of 409$
  quarterdeck: '(Time(stamp)?: expected string|\.opaque\.parameters: expected object), got '
