- deliberate: >-
    FlowSchemas get no condition Dangling. Quarterdeck limits requests with its own queues, so it never looks up their
    priority levels.
  kind: ^FlowSchema$
  name: other value|owner missing|owner extra
  path: ^status\.conditions(\.\.|\[\].*)?$
  kubernetes: Dangling|^not so$
