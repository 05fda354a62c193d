- {version: autoscalers may scale to zero, kind: Autoscaler, name: too lax, kubernetes: "minReplicas: Invalid value: 0"}
- {version: autoscalers have a generation, kind: Autoscaler, name: generation, kubernetes: ^absent$}
- version: an absent maxReplicas is reported as required
  kind: Autoscaler
  name: other type
  path: ^spec\.maxReplicas$
  quarterdeck: FieldValueInvalid, FieldValueRequired
- gap: No manager owns the annotation in which version v1 of an autoscaler shows its current metrics.
  kind: Autoscaler
  name: owner missing
  kubernetes: autoscaling/v1 owns metadata/annotations/(\.|autoscaling\.alpha\.kubernetes\.io/current-metrics)$
- gap: An update that only writes an amount differently, such as 1e3 for 1k, keeps the stored form.
  kind: Autoscaler
  name: other value
  kubernetes: ^"1e3"$
  quarterdeck: ^"1k"$
- gap: >-
    When an update empties an annotation that carries fields of a version v1 autoscaler, owners are recorded for the
    request as it was sent, not for the converted object.
  kind: Autoscaler
  case: autoscaling\.alpha\.kubernetes\.io/(metrics|behavior)|metadata\.annotations =
  name: owner missing|owner extra
  path: targetCPUUtilizationPercentage|autoscaling\.alpha\.kubernetes\.io
- version: autoscalers have a generation
  kind: Autoscaler
  case: ^metadata of
  name: generation
  kubernetes: ^[678]$  # the value that the client sent, which 1.34 stores as it is
  quarterdeck: ^[12]$
- version: autoscalers may scale to zero
  kind: Autoscaler
  name: cause missing
  path: ^spec\.minReplicas$
  kubernetes: "minReplicas: Invalid value: 0"
- deliberate: >-
    A version v1 autoscaler is refused if the annotation with its metrics has a malformed amount. Kubernetes ignores the
    whole annotation.
  reason: Kubernetes drops all of these metrics without an error.
  kind: Autoscaler
  case: 'wrong case: metadata\.annotations\.autoscaling\.alpha\.kubernetes\.io/metrics = .*1gi'
  name: ^too strict$
  path: ^spec\.metrics\[\]\.
