"""Helpers that ``test_storage_volumes`` shares with other test files."""

import base64

#: What a volume calls the object that it is made of, alone and in a projected one.
REFERENCE = {"configMap": "name", "secret": "secretName"}


def volume(kind, projected, source="source", mode=None, items=None, **more):
    """The volume v, made of an object."""
    default = {} if mode is None else {"defaultMode": mode}
    chosen = {"items": items} if items else {}
    if projected:
        return {"name": "v", "projected": {"sources": [{kind: {"name": source, **chosen, **more}}], **default}}
    return {"name": "v", kind: {REFERENCE[kind]: source, **chosen, **default, **more}}


def made(kind, name="source", **data):
    """A ConfigMap or a Secret with the keys data-1, …"""
    encode = (lambda text: text) if kind == "configMap" else (lambda text: base64.b64encode(text.encode()).decode())
    return {
        "apiVersion": "v1",
        "kind": kind[0].upper() + kind[1:],
        "metadata": {"name": name},
        "data": {key.replace("_", "-"): encode(value) for key, value in data.items()},
    }


MOUNTED = {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}


def downward(projected, *items, mode=None):
    default = {} if mode is None else {"defaultMode": mode}
    if projected:
        return {"name": "v", "projected": {"sources": [{"downwardAPI": {"items": items}}], **default}}
    return {"name": "v", "downwardAPI": {"items": items, **default}}


NAME = {"path": "f", "fieldRef": {"fieldPath": "metadata.name"}}
