- deliberate: Amounts above 8 Pi count as whole numbers; Kubernetes overflows, and takes them for fractions.
  reason: Such an amount is a whole number, so Kubernetes' complaint is false.
  name: warning missing|cause missing|too lax
  kubernetes: '"9Pi"(: must be an integer| is invalid, must be an integer)'
- deliberate: A pod whose `runtimeClassName` has a slash gets 403, as for any missing class. Kubernetes answers 500.
  reason: The mistake is the client's, and the server has not failed.
  kind: ^Pod$
  name: ^403 instead of 500$
  kubernetes: invalid resource name
  quarterdeck: RuntimeClass .* not found
