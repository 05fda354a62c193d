- deliberate: A DeviceTaintRule keeps its `timeAdded` if an update leaves it out. Kubernetes sets the current time.
  reason: Tolerations count from that time, so each write of the same manifest would extend them.
  kind: ^DeviceTaintRule$
  case: timeAdded = (absent|null)
  name: ^generation$
- gap: Nobody owns the `timeAdded` that the server gives to the taint of a device.
  kind: ^(DeviceTaintRule|ResourceSlice)$
  name: ^owner missing$
  path: \.timeAdded$
- gap: >-
    A device with a `requestPolicy` may not lose `allowMultipleAllocations`. Kubernetes checks that only if the capacity
    changes too.
  kind: ^ResourceSlice$
  mode: ^(?!create)
  name: ^(too strict|cause extra)$
  path: \.requestPolicy$
  quarterdeck: allowMultipleAllocations must be true
