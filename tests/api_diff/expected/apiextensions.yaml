- deliberate: >-
    A CustomResourceDefinition is established, and its names are accepted, by the write that stores it. Kubernetes does
    so a moment later.
  kind: ^CustomResourceDefinition$
  mode: ^(?!update of status)
  name: other value
  path: ^status\.(acceptedNames\.|conditions$)
- deliberate: No field manager owns the first status of a CustomResourceDefinition, because its creation sets it.
  kind: ^CustomResourceDefinition$
  name: owner missing
  kubernetes: ^kube-apiserver/Update/status
- deliberate: >-
    A minimum or maximum of 2^63 or more in the schema of a custom kind means what it says. In Kubernetes it overflows.
  kind: ^CustomResourceDefinition$
  case: (minimum|maximum|multipleOf) = 9223372036854775808
- version: the formats k8s-short-name and k8s-long-name are checked
  kind: ^Gizmo$
  name: too strict|cause extra
  path: ^formats\.(short|long)Name$
- version: the format int32 is checked
  kind: ^(Widget|CustomResourceDefinition)$
  name: too strict|cause extra
  quarterdeck: Checked value must be of type integer with format int32
- version: unknown formats get a warning for all types, not only for strings
  kind: ^CustomResourceDefinition$
  name: warning extra
  quarterdeck: ^unrecognized format "date-time"
- version: a set of objects or lists gets a warning
  kind: ^CustomResourceDefinition$
  name: warning extra
  quarterdeck: "^x-kubernetes-list-type: set for items"
- deliberate: At most 20 errors of one schema, or of one custom object, are reported.
  kind: ^(CustomResourceDefinition|Gizmo|Widget)$
  name: cause missing
  case: many entries
- deliberate: >-
    The `status` of a custom object is always a mapping, which Quarterdeck's gRPC API carries as a part of its own. Any
    other value counts as absent.
  kind: ^(Gizmo|Widget|Shelf|Note)$
  case: ': status = [^{]'
  name: too lax|cause missing
  path: ^status$
