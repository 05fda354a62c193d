"""Field ownership: which manager wrote which field of an object (``metadata.managedFields``). All modules are pure.

Start with ``recording``, which every create, update and patch passes. ``api.patches.server_side_apply`` uses the owners
to find conflicts and the fields to remove.

    fields      paths of fields, and the operations on values that follow a schema: compare, merge, remove
    entries     the entries of ``managedFields``: their stored form, and how they change in a write
    go_values   an object as Kubernetes' Go types hold it, which decides whether an empty field exists
    managers    the names of managers
    recording   the owners after a create, an update or a patch
    shapes      a cache key that is equal for new objects with the same fields, such as the pods of one template
    upgrade     the first owners of objects that releases before 0.5.0 stored
    reset_fields   the fields that a write through an object or a subresource cannot change

Sources: "Server-Side Apply" in Kubernetes' documentation, ``pkg/util/managedfields`` of apimachinery, and
structured-merge-diff.
"""
