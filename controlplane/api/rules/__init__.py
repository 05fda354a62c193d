"""The defaults, validation and warnings of the built-in kinds. ``api.groups`` connects these functions to their kinds.

Each API group has a module or a package with its name, such as ``apps``, ``batch`` or ``core``. The other modules are::

    addresses          IP addresses and networks
    job_status         the states through which the status of a Job may pass
    roles              defaults and validation of roles and bindings; ``rbac`` decides what they allow
    template_requests  requests that an early release copied into pod templates
    webhook_clients    the URL or Service of a webhook
    workloads          selectors and counts, for ``apps``, ``batch`` and ``policy``
    x509_checks        certificates and requests for certificates

Rules for names, metadata and label selectors are in ``kube.names`` and ``kube.validation``.
"""
