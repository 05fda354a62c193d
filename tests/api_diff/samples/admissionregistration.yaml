apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: api-diff}
webhooks:
- name: check.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore
  matchPolicy: Exact
  timeoutSeconds: 5
  clientConfig: {service: {namespace: shop, name: hooks, path: /check, port: 8443}, caBundle: c2FtcGxl}
  rules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [things], scope: Namespaced}]
  namespaceSelector: {matchLabels: {checked: "true"}}
  objectSelector: {matchExpressions: [{key: skip, operator: DoesNotExist}]}
  matchConditions: [{name: named, expression: "object.metadata.name != 'x'"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: api-diff}
spec:
  failurePolicy: Fail
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    resourceRules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CREATE], resources: [things]}]
  matchConditions: [{name: named, expression: "object.metadata.name != 'x'"}]
  variables: [{name: size, expression: object.spec.size}]
  validations: [{expression: variables.size <= 5, message: too large, messageExpression: "'too large'", reason: Invalid}]
  auditAnnotations: [{key: size, valueExpression: "'large'"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: api-diff}
spec:
  policyName: api-diff
  validationActions: [Deny, Audit]
  paramRef: {name: limits, namespace: shop, parameterNotFoundAction: Deny}
  matchResources: {matchPolicy: Equivalent, namespaceSelector: {matchLabels: {checked: "true"}}}
