- deliberate: The condition Dangling of a FlowSchema has another message and another owner.
  kind: ^FlowSchema$
  name: other value|owner missing|owner extra
  path: ^status\.conditions(\.\.|\[\].*)?$
  kubernetes: Dangling|^not so$|references the PriorityLevelConfiguration
