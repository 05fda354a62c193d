# Mistakes of a client to which Kubernetes answers 500. Each entry names Kubernetes' message, so that it hides no other.
- deliberate: An apply with an unknown field, a wrong type or a repeated list item gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : failed to create typed patch object'
- deliberate: An apply with a value that cannot be decoded, such as a malformed time, gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : failed to convert new object .* unable to convert unstructured object'
- deliberate: An invalid apply to the `scale` of a custom resource gets status 400 or 422, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^(400|422) instead of 500$
  kubernetes: '^500 : failed to convert new object .* request to convert CR to an invalid group/version'
- deliberate: A strategic merge patch with a list item that cannot be merged gets status 400 or 422, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^(400|422) instead of 500$
  kubernetes: '^500 : (list element types are not identical|map: .* does not contain declared merge key)'
- deliberate: A `resourceVersion` that is not a number gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : .*strconv\.ParseUint: parsing'
- deliberate: The options of a deletion get status 400, not 500, if a field has the wrong type.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : json: cannot unmarshal \w+ into Go struct field DeleteOptions'
- deliberate: A binding whose target is not a named node gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : \[?target\.(name: Required|name: Invalid|kind: Unsupported) value'
- deliberate: An eviction with an invalid `dryRun` in its options gets status 400 or 422, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^(400|422) instead of 500$
  kubernetes: '^500 : Non-matching dry-run options'
- deliberate: A strategic merge patch whose items contradict its `$setElementOrder` gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  name: ^400 instead of 500$
  kubernetes: '^500 : The order in patch list:\n.*\n doesn''t match \$setElementOrder list'
- deliberate: An update that gives two ports of a Service the same node port and protocol gets status 422, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  kind: ^Service$
  name: ^422 instead of 500$
  kubernetes: '^500 : duplicate nodePort: '
- deliberate: An apply of a DaemonSet whose annotation with the template's generation is not a number gets status 400, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  kind: ^DaemonSet$
  name: ^400 instead of 500$
  kubernetes: '^500 : failed to convert to unversioned .* strconv\.ParseInt: parsing'
  quarterdeck: deprecated\.daemonset\.template\.generation must be an integer$
- deliberate: An apply of a FlowSchema's condition without a type gets status 422, not 500.
  reason: Clients repeat a request after status 500, but this request can never succeed.
  kind: ^FlowSchema$
  name: ^422 instead of 500$
  kubernetes: '^500 : failed to create typed patch object .* omits all key fields \["type"\]'
