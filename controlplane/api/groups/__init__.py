"""Declares the built-in kinds. Each API group has a module with a :class:`~controlplane.api.kind.Kind` for each kind.

To add a kind:

1. Add its names to ``kube.kinds``, and a ``Kind`` to ``KINDS`` in the module of its group. If the group has no module,
   create one. ``registry`` reads all modules of this package, so a new module needs no other entry.
2. Write the rules of the kind, such as defaults and validation, in ``api.rules``, and name these functions in the
   declaration. Rules do not need to check the types of fields, because they get the kind's message.
3. Add the message to ``proto/k8s`` with Kubernetes' field numbers and the options of ``go.proto``, and run
   ``make gen``. The objects are that message inside the API server.
4. Add a sample with every field to ``tests/api_diff/samples``.

The HTTP API, discovery, storage, tables, default roles, snapshots and clients use the declaration. Most objects are
stored as JSON (:func:`~controlplane.api.json_kinds.stored_as_json`). Only kinds with many writes, such as Pod, are
stored as protobuf. These kinds have a member in ``Object`` (``api.proto``).
"""
