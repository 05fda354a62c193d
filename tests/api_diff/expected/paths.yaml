- deliberate: The usage of nodes and pods, `metrics.k8s.io`, is served. Kubernetes needs metrics-server for it.
  reason: Autoscalers and `kubectl top` work without an add-on.
  mode: ^discovery$
  case: /apis/metrics\.k8s\.io/v1beta1/(nodes|pods)$
  name: ^too lax$
- gap: The deprecated `componentstatuses` are not served.
  mode: ^discovery$
  path: ^componentstatuses$
  name: ^too strict$
- deliberate: A field selector whose term has neither field nor value, such as `=`, gets status 400. In Kubernetes, it selects all objects.
  reason: A script with two unset variables would delete the whole collection.
  mode: ^path$
  case: '^DELETE with fieldSelector !?=$'
  name: ^too strict$
- deliberate: The namespaces `.` and `..` in a path get status 400. Kubernetes answers 500.
  reason: The mistake is the client's, and the server has not failed.
  mode: ^path$
  path: ^ROOT/namespaces/\.\.?/KINDS$
  name: ^400 instead of 500$
- &custom
  deliberate: >-
    Custom resources have the same methods and paths as built-in kinds. For them, Kubernetes also serves HEAD, a POST to
    an object, every method below `watch/`, and paths with further or empty segments after the name.
  reason: No client relies on these requests, and some of them create or delete objects by accident.
  mode: ^path$
  kind: ^(Widget|Planet)$
  name: ^(too strict|40[045] instead of (40[045]|500))$
  case: '^HEAD |^POST .*/(widgets|planets)(/|%2F).|^(PUT|PATCH) .*/(widgets|planets)(/|//|/%2F)?$|^(?!GET).*/watch/|/target/status/more$|//status$|/watch/.*/status$'
- <<: *custom
  mode: ^method$
  kind: ""
  name: ^too strict$
  case: '^HEAD /apis/\w+\.example\.com/|^(PUT|PATCH) /apis/\w+\.example\.com/v1/(namespaces/[^/]+/)?\w+$|^POST /apis/\w+\.example\.com/.*/missing$'
- <<: *custom
  kind: ^$
  name: ^too strict$
  case: ^(?!GET)\w+ /apis/diff\.example\.com/v1$
- gap: A create with an empty namespace in its path gets status 400. Kubernetes answers 403 or 422, depending on the kind.
  mode: ^path$
  case: ^POST .*/namespaces//\w+/?$
  name: ^400 instead of (403|422)$
- deliberate: The path `/api/v1/watch` gets status 404. Kubernetes answers 500.
  reason: The mistake is the client's, and the server has not failed.
  mode: ^path$
  path: ^/api/v1/watch$
  name: ^404 instead of 500$
