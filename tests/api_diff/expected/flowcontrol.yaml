- gap: The condition Dangling of a FlowSchema has another message and another owner.
  kind: ^FlowSchema$
  name: other value|owner missing|owner extra
  path: ^status\.conditions(\.\.|\[\].*)?$
  kubernetes: Dangling|^not so$|references the PriorityLevelConfiguration
- gap: >-
    The entries in the `managedFields` of a FlowSchema have another order, so an update that damages the first one
    affects another owner.
  kind: ^FlowSchema$
  mode: ^update$
  case: 'removed: metadata\.managedFields\[0\]\.fieldsV1 = absent$'  # in Kubernetes, that owner has the first entry
  name: owner missing
  kubernetes: ^api-diff/Update/
