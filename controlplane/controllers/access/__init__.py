"""The controllers that provide identities and permissions.

Start with ``serviceaccounts``. ``clusterroles`` aggregates ClusterRoles, ``certificate_approver`` and
``certificate_signer`` approve and sign certificates, and ``root_certificates`` publishes the cluster's CA.
"""
