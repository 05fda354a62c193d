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
- deliberate: >-
    A version v1 autoscaler is refused if the annotation with its metrics has a malformed amount. Kubernetes ignores the
    whole annotation.
  reason: Kubernetes drops all of these metrics without an error.
  kind: Autoscaler
  case: 'wrong case: metadata\.annotations\.autoscaling\.alpha\.kubernetes\.io/metrics = .*1gi'
  name: ^too strict$
  path: ^spec\.metrics\[\]\.
- deliberate: >-
    An update of a version v1 autoscaler keeps its generation if the annotation with its behavior only lacks defaults.
    Kubernetes compares the specs before it fills these in.
  reason: The stored spec has not changed.
  kind: Autoscaler
  case: '^annotated: (other key: metadata\.annotations =|removed: spec\.maxReplicas =)'
  name: ^generation$
  kubernetes: ^2$
  quarterdeck: ^1$
