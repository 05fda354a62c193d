# The requests that pass authorization only in Quarterdeck. `request` is a regular expression for "CALLER: METHOD URL".
- request: '.*: GET /(health|healthz/store|livez/store|readyz/leader)'
  reason: Probes and load balancers have no credentials. The answers name no object.
- request: '.*: GET /(metrics|prometheus/nodes|prometheus/replicas)'
  reason: Monitoring must work without a quorum. Series that name objects other than machines need a certificate.
- request: '(?!anonymous).*: GET /apis/metrics.k8s.io(/v1beta1)?'
  reason: The metrics API is built in, so it has discovery.
- request: '(view|edit|admin|system:aggregate-to-view): GET /apis/metrics.k8s.io/v1beta1/(.*/)?pods( on n.)?'
  reason: The role view reads the usage of pods, as it does once metrics-server is installed.
- request: '(view|edit|admin|cluster-admin) in team: GET /apis/metrics.k8s.io/v1beta1/(watch/)?namespaces/team/pods( on n.)?'
  reason: The role view reads the usage of pods, as it does once metrics-server is installed.
- request: 'cluster-admin: (\w+ /apis/metrics.k8s.io.*|POST /v3/.*|POST /apis/apiregistration.k8s.io)'
  reason: The role allows everything, and kube-apiserver lacks these routes.
- request: 'node: POST .*/(pods|podcertificaterequests) \w+'
  code: 422
  reason: The invalid object is refused, but by validation, which precedes the node restriction here.
- request: 'node: PUT /api/v1/nodes/n1/status'
  reason: The body lacks the Node's taints. Kubernetes refuses that, and a write of the status ignores it here.
- request: 'node: writes source of the configuration'
  reason: The field is dropped before admission, so the write changes nothing.
