- deliberate: Pods tolerate an unreachable node for 0 s by default, not for 300 s, so that they are replaced at once.
  path: tolerationSeconds
  kubernetes: ^300$
  quarterdeck: ^0$
- version: containers have a restartPolicy
  name: other value
  path: \.containers\[\]\.restartPolicy
- version: updates see the restartPolicy of containers
  name: too strict|generation
  case: \.containers\[\d\]\.restartPolicy
