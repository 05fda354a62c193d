- version: suspended Jobs may change resources
  kind: ^Job$
  name: too lax
  path: ^spec\.template$
  case: \.resources
- version: errors about the template of a suspended Job name its spec
  kind: ^Job$
  name: other path
  kubernetes: 'spec\.template: Invalid value'
  quarterdeck: 'spec\.template\.spec: Invalid value: "\(changed\)": field is immutable'
