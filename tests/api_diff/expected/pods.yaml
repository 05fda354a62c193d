- version: containers have a restartPolicy
  name: other value
  path: \.containers\[\]\.restartPolicy
- version: updates see the restartPolicy of containers
  name: too strict|generation
  case: \.containers\[\d\]\.restartPolicy
- version: any container may have a restartPolicy and rules, which 1.34 drops
  name: cause extra|other path
  path: '[cC]ontainers\[\]\.restartPolicy'
- version: an init container that runs once may not restart for a resize
  name: too strict|cause extra
  quarterdeck: resizePolicy\[\d+\]\.restartPolicy.*for init containers
- version: the error about shareProcessNamespace has the path of the field
  name: other path
  path: securityContext\.shareProcessNamespace$
- version: the error about the claim in a pod's status has the path of the field
  name: other path
  path: ^status\.resourceClaimStatuses\[\]\.name$
  quarterdeck: \]\.resourceClaimName
- version: empty pod-level resources no longer hide those of the containers from the QoS class
  kind: ^Pod$
  path: ^status\.qosClass$
  case: spec\.resources
  kubernetes: BestEffort
- version: pod-level requests and limits are completed from those of the containers, also without pod-level limits
  kind: ^Pod$
  name: other value
  path: ^spec\.resources\.(limits|requests)
  kubernetes: ^absent$
- version: an update without pod-level resources keeps them
  kind: ^Pod$
  name: too lax|cause missing
  case: spec\.resources = (absent|null)
- version: pod-level resources can be resized
  kind: ^Pod$
  mode: subresource
  case: ^resize.* spec\.resources
- version: init containers that run once can be resized
  mode: subresource
  name: too lax|cause extra|cause missing|other path
  kubernetes: resources for non-sidecar init containers are immutable
- version: a resize may not add claims to a container
  mode: subresource
  name: cause extra
  case: ^resize.*resources\.claims
- version: a bound pod may not get a nominated node
  kind: ^Pod$
  name: too strict|cause extra
  quarterdeck: may not be set on pods that are already bound
- deliberate: Amounts above 8 Pi count as whole numbers; Kubernetes overflows, and takes them for fractions.
  reason: Such an amount is a whole number, so Kubernetes' complaint is false.
  name: warning missing|cause missing|too lax
  kubernetes: '"9Pi"(: must be an integer| is invalid, must be an integer)'
- version: the user ID in a container's status may have 32 bits
  kind: ^Pod$
  name: too lax|cause missing
  kubernetes: 'user\.linux\.uid: Invalid value: 2147483648'
- version: a resize names the init container whose other resources change
  mode: subresource
  name: cause extra|other path
  quarterdeck: 'spec\.initContainers\[\d+\]: Forbidden: only cpu and memory'
- version: the restartPolicy of a container has an owner
  name: owner extra
  case: '[cC]ontainers\[\d\]\.restartPolicy'
  quarterdeck: restartPolicy
- version: pod-level requests are filled in after the owners are recorded
  kind: ^Pod$
  name: owner missing
  kubernetes: owns spec/resources/requests
- deliberate: A pod whose `runtimeClassName` has a slash gets 403, as for any missing class. Kubernetes answers 500.
  reason: The mistake is the client's, and the server has not failed.
  kind: ^Pod$
  name: ^403 instead of 500$
  kubernetes: invalid resource name
  quarterdeck: RuntimeClass .* not found
