- gap: >-
    A PUT to a collection of custom objects, and a POST to one such object, get status 405, as for built-in kinds.
    Kubernetes answers 400 to the first and treats the second as a create.
  kind: ^(Gizmo|Lamp|Widget)$
  mode: ^misuse$
  name: ^405 instead of (400|409)$
  path: ^(put to the collection|post to an object)$
- gap: The refusal to delete the status of a custom object does not name its kind, as for built-in kinds.
  kind: ^(Lamp|Widget)$
  mode: ^misuse$
  case: delete the status$
  name: other details of 405
- gap: The error for an IPAddress with a `generateName` shows the generated name, not the prefix.
  kind: ^IPAddress$
  case: create with a generated name$
  name: other details of 422
  path: ^name$
- gap: The creator of a namespace owns the label with its name also if the name is generated.
  kind: ^Namespace$
  case: create with a generated name$
  name: owner extra
  path: ^metadata\.labels\.kubernetes\.io\.metadata\.name$
- gap: >-
    A request for only the metadata of a DaemonSet shows all annotations. Kubernetes leaves out the one with the
    generation of the template.
  kind: ^DaemonSet$
  case: get only the metadata$
  name: other value
  quarterdeck: '^\{"deprecated\.daemonset\.template\.generation": "\d+"\}$'
- deliberate: >-
    A write of the status of a missing Service or ValidatingAdmissionPolicy gets status 404, as for other kinds.
    Kubernetes creates the object.
  reason: A controller's late write of a status must not bring back a deleted object.
  kind: ^(Service|ValidatingAdmissionPolicy)$
  case: (put|apply) the status of a missing object$
  name: too strict
  quarterdeck: ^404
- gap: In the answer to a review, nobody owns a status that the client has sent. The server replaces that status.
  kind: ^(Token|(Local|Self)?SubjectAccess)Review$
  mode: ^protobuf request$
  name: owner missing
  path: ^status\.(allowed|reason|error|evaluationError)$
