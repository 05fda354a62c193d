- version: addresses with leading zeros are refused
  name: too strict
  case: '"192\.0\.02\.1"'
- version: networks with host bits are refused
  name: too strict
  case: '"198\.51\.100\.1/24"'
