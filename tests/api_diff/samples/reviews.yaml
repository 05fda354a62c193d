apiVersion: authentication.k8s.io/v1
kind: TokenReview
spec: {token: not-a-token, audiences: [vault]}
---
apiVersion: authentication.k8s.io/v1
kind: SelfSubjectReview
metadata: {}
---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
metadata: {}
spec:
  user: alice
  uid: "1001"
  groups: [readers]
  extra: {scopes: [read]}
  resourceAttributes:
    namespace: api-diff
    verb: list
    group: apps
    version: v1
    resource: deployments
    subresource: scale
    name: web
    fieldSelector: {requirements: [{key: metadata.name, operator: In, values: [web]}]}
    labelSelector: {requirements: [{key: app, operator: In, values: [web]}]}
---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
spec:
  groups: ["system:masters"]
  resourceAttributes: {verb: watch, resource: pods, fieldSelector: {rawSelector: a=b}, labelSelector: {rawSelector: a=b}}
---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
spec: {user: alice, groups: ["system:authenticated"], nonResourceAttributes: {path: /version, verb: get}}
---
apiVersion: authorization.k8s.io/v1
kind: LocalSubjectAccessReview
metadata: {namespace: api-diff}
spec:
  user: alice
  uid: "1001"
  groups: [readers]
  extra: {scopes: [read]}
  resourceAttributes:
    namespace: api-diff
    verb: list
    group: apps
    version: v1
    resource: deployments
    subresource: scale
    name: web
    fieldSelector: {requirements: [{key: metadata.name, operator: In, values: [web]}]}
    labelSelector: {requirements: [{key: app, operator: In, values: [web]}]}
---
apiVersion: authorization.k8s.io/v1
kind: LocalSubjectAccessReview
spec:
  user: alice
  resourceAttributes: {namespace: api-diff, fieldSelector: {rawSelector: a=b}, labelSelector: {rawSelector: a=b}}
---
apiVersion: authorization.k8s.io/v1
kind: LocalSubjectAccessReview
refused: only resources are in a namespace
spec: {user: alice, nonResourceAttributes: {path: /version, verb: get}}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec:
  resourceAttributes:
    namespace: api-diff
    verb: list
    group: apps
    version: v1
    resource: deployments
    subresource: scale
    name: web
    fieldSelector: {requirements: [{key: metadata.name, operator: In, values: [web]}]}
    labelSelector: {requirements: [{key: app, operator: In, values: [web]}]}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec:
  resourceAttributes: {verb: watch, resource: pods, fieldSelector: {rawSelector: a=b}, labelSelector: {rawSelector: a=b}}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec: {nonResourceAttributes: {path: /version, verb: get}}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectRulesReview
spec: {namespace: api-diff}
