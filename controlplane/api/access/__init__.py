"""Authentication and authorization of the resource API.

Start with ``gate``, which every request passes. ``authorizers`` has the ordered list that decides, and ``settings`` has
the options. ``impersonation`` reads the headers with which a caller acts as another user.

- Roles: ``permissions`` caches roles and bindings, and ``default_roles`` has those of every cluster. ``signers`` has
  the permissions for signers of certificates.
- Tokens: ``tokens`` and ``token_keys`` for service accounts, and ``bootstrap_tokens`` for new kubelets.
  ``token_algorithm`` answers replicas of 0.9.0.
- Kubelets: ``node_authorizer`` decides which requests they may make, and ``node_restriction`` what they may write.
- Our agents: ``node_access``, with ``ingress_secrets``, ``node_certificates`` and ``pod_peers``.
- Extension API servers: ``front_proxy``.
"""
