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
- deliberate: A request policy with too many `validValues` is refused for their number alone.
  reason: Kubernetes does not read such a list, and so claims that it lacks the default even if it has it.
  kind: ^ResourceSlice$
  name: ^other type$
  path: \.requestPolicy\.validValues$
  kubernetes: ^FieldValueInvalid, FieldValueTooMany$
  quarterdeck: ^FieldValueTooMany$
- deliberate: >-
    The warning about an unknown field in a shared counter has the whole path. After a strategic merge patch,
    Kubernetes leaves out the name of the counter.
  reason: The shortened path does not lead to the field.
  kind: ^ResourceSlice$
  mode: ^strategic patch$
  name: ^warning (extra|missing)$
  path: ^unknown field "spec\.sharedCounters\[\]\.counters\.
- &fractions
  deliberate: >-
    Fractions in a request policy count exactly, as with Kubernetes' feature gate `DRAFractionalCapacityRange`. Without
    it, Kubernetes rounds them up.
  reason: Release 0.7.0 accepts the options 250m and 500m, which rounding would refuse as duplicates.
  kind: ^ResourceSlice$
  case: 'requestPolicy\.\S+ = "?(\d*\.\d+|[\d.]+m)"?$'
  name: ^too strict$
  path: \.validRange\.step$
- <<: *fractions
  name: ^other type$
  path: \.validValues\[\]$
  kubernetes: FieldValueDuplicate
