- version: addresses with leading zeros are refused
  name: too strict
  case: '"192\.0\.02\.1"'
- version: networks with host bits are refused
  name: too strict
  case: '"198\.51\.100\.1/24"'
- deliberate: A mistake in a request gets status 400 or 422 where Kubernetes answers 500, as for a wrong type in an apply.
  name: ^(400|422) instead of 500$
