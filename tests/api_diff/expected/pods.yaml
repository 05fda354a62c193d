- deliberate: Amounts above 8 Pi count as whole numbers; Kubernetes overflows, and takes them for fractions.
  reason: Such an amount is a whole number, so Kubernetes' complaint is false.
  name: warning missing|cause missing|too lax
  kubernetes: '"9Pi"(: must be an integer| is invalid, must be an integer)'
- deliberate: A pod whose `runtimeClassName` is empty or has a slash gets 403, as for any missing class. Kubernetes answers 500.
  reason: The mistake is the client's, and the server has not failed.
  kind: ^Pod$
  name: ^403 instead of 500$
  kubernetes: invalid resource name|resource name may not be empty
  quarterdeck: RuntimeClass .* not found
- gap: >-
    A pod keeps the statuses of its claims, and their owner, if a write leaves them out or empties their list. Kubernetes
    forgets the owner, and stores an empty list.
  kind: ^Pod$
  case: 'status(\.(resourceClaimStatuses(\[0\])?|extendedResourceClaimStatus))? = '
  name: ^(other value|owner extra)$
  path: ^status\.(resourceClaimStatuses|extendedResourceClaimStatus)
  kubernetes: ^(absent|not so)$
