- deliberate: >-
    A CustomResourceDefinition is established, and its names are accepted, by the write that stores it. Kubernetes does
    so a moment later.
  reason: A client can create objects right after their definition, without waiting for it.
  kind: ^CustomResourceDefinition$
  mode: ^(?!update of status)
  name: other value
  path: ^status\.(acceptedNames\.|conditions$)
- deliberate: >-
    A CustomResourceDefinition is established, and its names are accepted, by the write that stores it. Kubernetes does
    so a moment later.
  reason: A client can create objects right after their definition, without waiting for it.
  kind: ^CustomResourceDefinition$
  mode: ^(?!update of status)
  name: owner extra
  quarterdeck: ^kube-apiserver/Update/status/\S+ owns status/(acceptedNames|conditions)/
- deliberate: >-
    A CustomResourceDefinition is established, and its names are accepted, by the write that stores it. Kubernetes does
    so a moment later.
  reason: A client can create objects right after their definition, without waiting for it.
  kind: ^CustomResourceDefinition$
  mode: ^(?!update of status)
  name: owner missing
  kubernetes: ^kube-apiserver/Update/status/\S+ owns status/acceptedNames/(shortNames|categories)$
- gap: >-
    A CustomResourceDefinition in a group of Kubernetes does not get the condition
    `KubernetesAPIApprovalPolicyConformant`.
  kind: ^CustomResourceDefinition$
  name: owner missing
  kubernetes: ^kube-apiserver/Update/status/.*KubernetesAPIApprovalPolicyConformant
- deliberate: >-
    A minimum or maximum of 2^63 or more in the schema of a custom kind means what it says. In Kubernetes it overflows.
  reason: The overflow makes Kubernetes apply a limit that nobody wrote.
  kind: ^CustomResourceDefinition$
  case: (minimum|maximum|multipleOf) = 9223372036854775808
- deliberate: At most 20 errors of one schema, or of one custom object, are reported.
  reason: The limit bounds the work and the size of the answer for a large invalid object.
  kind: ^(CustomResourceDefinition|Gizmo|Widget)$
  name: cause missing
  case: many entries
- gap: A list as the default of a mapping is refused for its type alone, not also for unknown fields.
  kind: ^CustomResourceDefinition$
  case: 'wrong type: \S+\.default = \[\{'
  name: other type
  path: \.default$
  kubernetes: ^FieldValueInvalid, FieldValueTypeInvalid$
  quarterdeck: ^FieldValueTypeInvalid$
- gap: >-
    An apply that has both a conflict and a number in place of a formatted string is refused for the type. Kubernetes
    reports the conflict first.
  kind: ^Gizmo$
  mode: ^apply$
  case: 'wrong type: formats\.'
  name: ^400 instead of 409$
- gap: A forced apply with a number in place of a formatted string gets status 400, as for other wrong types, not 422.
  kind: ^Gizmo$
  mode: ^forced apply$
  case: 'wrong type: formats\.'
  name: ^400 instead of 422$
  quarterdeck: expected string, got 7$
- gap: >-
    Unreadable metadata of an embedded object gets status 400 in an apply, as in a create. Kubernetes answers 422 to
    an apply.
  kind: ^(Gizmo|Widget)$
  mode: apply$
  name: ^400 instead of 422$
  quarterdeck: 'cannot be read: \S+\.metadata\.'
- deliberate: >-
    The warning about an unknown field in a schema has the whole path. After a strategic merge patch, Kubernetes leaves
    out the names of the properties.
  reason: The shortened path does not lead to the field.
  kind: ^CustomResourceDefinition$
  mode: ^strategic patch$
  name: ^warning (extra|missing)$
  path: ^unknown field "spec\.versions\[\]\.schema\.openAPIV3Schema\.\S*properties\.
- gap: A fraction in an integer field of a custom object is refused for its type alone, not also for its range.
  kind: ^(CustomResourceDefinition|Gizmo|Lamp|Widget)$
  name: ^(cause missing|other type)$
  kubernetes: 'must be of type integer: "number".*Checked value must be of type integer'
- gap: The answer to a write that empties the conditions of a CustomResourceDefinition has `null` for them, not `[]`.
  kind: ^CustomResourceDefinition$
  name: empty or absent
  path: ^status\.conditions$
- gap: A write of the status of a CustomResourceDefinition that has an empty spec does not own `storedVersions`.
  kind: ^CustomResourceDefinition$
  case: spec through the status
  name: owner missing
  path: ^status\.storedVersions$
- gap: A number of 2^63 or more in an integer field of a custom object is refused for its type alone.
  kind: ^(Gizmo|Lamp|Widget)$
  case: 'too large: \S+ = 9223372036854775808$'
  name: ^other type$
  kubernetes: ^FieldValueInvalid, FieldValueTypeInvalid$
  quarterdeck: ^FieldValueTypeInvalid$
