- gap: The condition Dangling of a FlowSchema has another message and another owner.
  kind: ^FlowSchema$
  name: other value|owner missing|owner extra
  path: ^status\.conditions(\.\.|\[\].*)?$
  kubernetes: Dangling|^not so$|references the PriorityLevelConfiguration
- gap: >-
    The entries in the `managedFields` of a FlowSchema have another order, so a JSON patch that damages the first one
    affects another owner.
  kind: ^FlowSchema$
  mode: ^JSON patch$
  case: ': metadata\.managedFields\[0\]'  # in Kubernetes, the owner of the status has the first entry
  name: ^owner (missing|extra)$
- gap: >-
    The entries in the `managedFields` of a FlowSchema have another order, so a JSON patch that damages the first one
    affects another owner.
  kind: ^FlowSchema$
  mode: ^JSON patch$
  case: 'removed: metadata\.managedFields\[0\]\.subresource = absent$'
  name: ^too strict$
