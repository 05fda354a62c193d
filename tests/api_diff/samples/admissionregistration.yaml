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
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: api-diff-url}
webhooks:
- name: url.example.com
  admissionReviewVersions: [v1, v1beta1]
  sideEffects: NoneOnDryRun
  clientConfig: {url: "https://hooks.invalid/check"}
  namespaceSelector: {matchExpressions: [{key: stage, operator: In, values: [test]}]}
  rules: [{apiGroups: [unused.example.com], apiVersions: ["*"], operations: ["*"], resources: ["*", things/status]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: api-diff}
webhooks:
- name: change.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Fail
  matchPolicy: Equivalent
  reinvocationPolicy: IfNeeded
  timeoutSeconds: 30
  clientConfig: {service: {namespace: shop, name: hooks, path: /change/things, port: 8443}, caBundle: c2FtcGxl}
  rules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [DELETE], resources: ["things/*"], scope: Cluster}]
  namespaceSelector: {matchExpressions: [{key: stage, operator: In, values: [test]}]}
  objectSelector: {matchLabels: {changed: "true"}}
  matchConditions: [{name: example.com/user, expression: "request.userInfo.username != 'x'"}]
- name: url.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {url: "https://hooks.invalid:8443/change"}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: api-diff-selective}
spec:
  matchConstraints:
    matchPolicy: Exact
    namespaceSelector: {matchLabels: {checked: "true"}}
    objectSelector: {matchExpressions: [{key: tier, operator: NotIn, values: [test]}]}
    resourceRules:
    - {apiGroups: [unused.example.com], apiVersions: [v1], operations: [UPDATE], resources: [things], resourceNames: [one], scope: Cluster}
    excludeResourceRules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CONNECT], resources: [things/exec]}]
  validations: [{expression: "namespaceObject.metadata.name != 'x'"}]
status:
  observedGeneration: 1
  typeChecking: {expressionWarnings: [{fieldRef: "spec.validations[0].expression", warning: no such field}]}
  conditions:
  - {type: Checked, status: "True", reason: Done, message: checked, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: api-diff-selective}
spec:
  policyName: api-diff-selective
  validationActions: [Warn]
  paramRef: {selector: {matchExpressions: [{key: tier, operator: In, values: [web]}]}, parameterNotFoundAction: Allow}
  matchResources:
    objectSelector: {matchLabels: {checked: "true"}}
    resourceRules:
    - {apiGroups: [unused.example.com], apiVersions: [v1], operations: [UPDATE], resources: [things], resourceNames: [one], scope: Cluster}
    excludeResourceRules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CREATE], resources: [others]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: api-diff}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    matchPolicy: Exact
    namespaceSelector: {matchLabels: {changed: "true"}}
    objectSelector: {matchExpressions: [{key: tier, operator: NotIn, values: [test]}]}
    resourceRules:
    - {apiGroups: [unused.example.com], apiVersions: [v1], operations: [UPDATE], resources: [things], resourceNames: [one], scope: Cluster}
    excludeResourceRules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CREATE], resources: [others], scope: "*"}]
  matchConditions: [{name: named, expression: "object.metadata.name != 'x'"}]
  variables: [{name: size, expression: "5"}]
  mutations:
  - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{spec: Object.spec{size: variables.size}}"}}
  - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'remove', path: '/spec/old'}]"}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: api-diff}
spec:
  policyName: api-diff
  paramRef: {name: sizes, namespace: shop, parameterNotFoundAction: Deny}
  matchResources:
    matchPolicy: Exact
    namespaceSelector: {matchLabels: {changed: "true"}}
    objectSelector: {matchExpressions: [{key: tier, operator: NotIn, values: [test]}]}
    resourceRules:
    - {apiGroups: [unused.example.com], apiVersions: [v1], operations: [UPDATE], resources: [things], resourceNames: [one], scope: Cluster}
    excludeResourceRules: [{apiGroups: [unused.example.com], apiVersions: [v1], operations: [CREATE], resources: [others], scope: "*"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: api-diff-selective}
spec: {policyName: api-diff, paramRef: {selector: {matchLabels: {tier: web}}, parameterNotFoundAction: Allow}}
