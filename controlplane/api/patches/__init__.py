"""Patches and applies: compute the object that a request makes of a stored object.

Three modules take a request and an object:

    patching    a JSON patch, a merge patch or a strategic merge patch
    applying    a server-side apply
    manifests   the client-side apply of ``qd apply``

Their rules work on plain JSON values:

    json_patch            JSON patches (RFC 6902)
    patch                 merge patches (RFC 7386) and the three-way merge
    strategic             strategic merge patches
    server_side_apply     the merge, the conflicts and the removals of a server-side apply
    apply_configuration   the merge of a MutatingAdmissionPolicy

``other_versions`` corrects the owners of fields for managers that use another version of the kind.
"""
