"""The resource API: what a request means, and how it changes stored objects. ``controlplane.rest`` is its HTTP side.

A write passes these modules in order:

    service, message_calls   translate a gRPC call, as ``controlplane.rest`` translates an HTTP request
    client_requests          authorization, for both protocols
    operations               how an object of a kind changes; ``options`` has the other arguments
    lifecycle                identity, generation, status and deletion of an object
    writes                   admission, the transaction, and its retries

``server`` assembles these parts for one replica. ``open_streams`` ends its long requests, and ``operator_service``
serves its status, snapshots and restores.

The class in ``kind`` describes a kind, and ``registry`` lists the built-in ones. Most other modules implement a
subresource (``binding``, ``eviction``, ``scale``) or another version of a kind (``autoscaling_v1``, ``events_v1``).

    access/       authentication and authorization
    admission/    built-in admission plugins, webhooks and policies
    cel/          the Common Expression Language
    extensions/   custom resources
    flow/         priority and fairness of requests
    groups/       the declarations of the built-in kinds
    nodes/        the sessions of the nodes' agents
    ownership/    the owners of fields (``metadata.managedFields``)
    patches/      patches and applies
    rules/        defaults, validation and warnings of the built-in kinds
    stored/       objects in the store: keys, encoding, lists and watches
"""
