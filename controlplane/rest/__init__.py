"""The HTTP API of Kubernetes, for kubectl and all other Kubernetes clients.

This package only translates. It turns each request into an operation of ``controlplane.api``, and converts the result
to JSON. That package authorizes the request, and validates and changes objects.

Start with ``routing``, which has the routes, and ``objects``, which serves the requests for objects.

- Requests: ``request_parsing``, ``query_parameters``, ``bodies``, ``deletion``, ``log_options``. Their
  wait for a seat: ``flow``.
- Answers: ``negotiation``, ``tables``, ``watches``, ``messages``, ``status``; their count: ``request_metrics``.
- Descriptions of the API: ``discovery``, ``openapi``, ``openapi_v2``, ``issuer``.
- Special resources: ``scale``, ``special_writes``, ``reviews``, ``usage``.
- Streams to containers: ``exec``, ``forward``, ``upgrade``, ``spdy``, ``kubelets``, ``kubelet_streams``.
- Other servers: ``proxy``, ``proxy_routes``, ``links``, ``aggregator``, ``extension_discovery``, ``relay``.
- The audit log: ``audit``, ``audit_policy``, ``audit_log``.
"""
