- deliberate: A new cluster has a default StorageClass, `local`.
  reason: Claims work without an installed storage driver.
  path: storageClassName
  kubernetes: absent
  quarterdeck: ^"local"$
- deliberate: A new cluster has a default StorageClass, `local`.
  reason: Claims work without an installed storage driver.
  kind: ^PersistentVolumeClaim$
  mode: adds
  case: spec\.storageClassName = absent
  name: too strict|cause extra
  path: ^spec$
- gap: The errors in the metadata of a core Event are reported with its other errors, not after they are mended.
  kind: ^Event$
  name: cause extra
  path: ^metadata\.
- deliberate: >-
    Endpoints and EndpointSlices may have the addresses of the pods and nodes of local clusters, 127.128.0.0/9 and
    127.17.0.0/16. Kubernetes refuses all loopback addresses.
  reason: The pods of a local cluster have no other addresses, so Services could not reach them.
  kind: ^Endpoint(s|Slice)$
  name: too lax|cause missing
  kubernetes: '"127\.(17|12[89]|1[3-9]\d|2\d\d)\.\d+\.\d+": may not be in the loopback range'
- deliberate: A malformed range among a node's `podCIDRs` is reported as invalid, without a second cause `InternalError`.
  reason: The mistake is the client's, and the server has not failed.
  kind: ^Node$
  name: other type
  path: ^spec\.podCIDRs$
  kubernetes: InternalError
- gap: >-
    An update that makes a Service headless and dual-stack is refused without the causes about a second address, which
    Kubernetes allocates before it refuses.
  kind: ^Service$
  name: cause missing
  kubernetes: '\["None","10\.[\d.]+"\]: may not change once set'
- gap: A refused change of a claim's data source also reports a malformed `apiGroup`.
  kind: ^PersistentVolumeClaim$
  name: cause extra
  path: ^spec\.dataSource(Ref)?\.apiGroup$
- gap: Creating a Service again answers AlreadyExists. Kubernetes first complains that its node port is taken.
  kind: ^Service$
  name: 409 instead of 422
  path: create twice
- gap: A failed precondition of the deletion of an Event in `events.k8s.io` names that group, not the core group.
  kind: ^Event$
  mode: ^deletion$
  name: other details of 409
  path: ^group$
  quarterdeck: ^"events\.k8s\.io"
- gap: >-
    An update of a bound claim to `requests: {}` is also refused as a change of the immutable spec. Kubernetes adds
    that cause only if `requests` is absent.
  kind: ^PersistentVolumeClaim$
  case: 'spec\.resources\.requests( = \{\}|\.storage = absent)$'
  name: ^cause extra$
  path: ^spec$
