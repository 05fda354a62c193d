- version: suspended Jobs may change resources
  kind: ^Job$
  name: too lax
  path: ^spec\.template$
  case: \.resources
