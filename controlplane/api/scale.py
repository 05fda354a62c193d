"""An object's ``autoscaling/v1`` Scale: its desired and current number of replicas. This module does no I/O and reads
no clock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.columns import selector_text
from controlplane.api.registry import Kind
from controlplane.api.stored_columns import selector as label_selector
from controlplane.kube.encoding.values import at

__all__ = ["scale_of"]

_METADATA: Final = ("name", "namespace", "uid", "resourceVersion", "creationTimestamp")


def scale_of(kind: Kind, whole: Mapping[str, Any]) -> dict[str, Any]:
    """The Scale of an object, which is given as plain values."""
    assert kind.scale is not None  # other kinds have no scale subresource
    selector = at(whole, *kind.scale.selector) if kind.scale.selector else ""
    if isinstance(selector, dict):
        # A ReplicationController has plain labels in place of a LabelSelector.
        is_plain = kind.qualified == "replicationcontrollers"
        selector = selector_text(selector, ()) if is_plain else label_selector(*kind.scale.selector)(whole)
    return {
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {name: value for name, value in whole["metadata"].items() if name in _METADATA},
        "spec": {"replicas": at(whole, *kind.scale.replicas) or 0},
        "status": {"replicas": at(whole, *kind.scale.status_replicas) or 0, "selector": selector or ""},
    }
