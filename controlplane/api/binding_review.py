"""Sends the bindings of pods to admission webhooks and validating policies, as objects of the kind Binding."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from controlplane.api.admission.reviews import Admission
from controlplane.api.binding import BINDING, check_bindings
from controlplane.api.registry import kind_of_resource
from controlplane.api.request import Request
from controlplane.kube.encoding.jsonpb import MessageReader, to_json
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Binding
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["review_bindings"]

_PODS: Final = kind_of_resource("pods")
_TYPE: Final = {"apiVersion": "v1", "kind": "Binding"}


async def review_bindings(
    admission: Admission, origin: Request, bindings: Sequence[api_pb2.Binding], options: api_pb2.WriteOptions
) -> list[api_pb2.Binding | ApiError]:
    """Return each binding as the webhooks have changed it, or the error with which it was denied.

    Raises:
        ApiError: the request is malformed, the webhooks cannot be loaded, or all bindings are denied.
    """
    kind, subresource = (BINDING, "") if origin.operation.resource == BINDING.resource else (_PODS, "binding")

    async def reviewed(binding: api_pb2.Binding) -> api_pb2.Binding | ApiError:
        review = await admission.review(
            origin, "CREATE", kind, options, subresource=subresource, object_kind=BINDING.kind
        )
        if review is None:
            return binding
        try:
            values = await review.admitted(binding.namespace, binding.name, _values_of(binding), _checked)
            return _changed(binding, values)
        except ApiError as error:
            return error

    if await admission.review(origin, "CREATE", kind, subresource=subresource, object_kind=BINDING.kind) is None:
        return list(bindings)
    check_bindings(bindings)
    outcomes = await asyncio.gather(*map(reviewed, bindings))
    denials = [one for one in outcomes if isinstance(one, ApiError)]
    if denials and len(denials) == len(outcomes):
        raise denials[0]
    return outcomes


def _values_of(binding: api_pb2.Binding) -> dict[str, Any]:
    obj = Binding()
    obj.metadata.name = binding.name
    obj.metadata.namespace = binding.namespace
    obj.metadata.uid = binding.uid
    obj.metadata.labels.update(binding.labels)
    obj.metadata.annotations.update(binding.annotations)
    obj.target.kind = "Node"
    obj.target.name = binding.node_name
    return {**_TYPE, **to_json(obj)}


def _checked(values: Any) -> dict[str, Any]:
    """Return a patched Binding without unknown fields. Raises ValueError if a field has the wrong type."""
    obj, reader = Binding(), MessageReader(unknown=[])
    reader.read(values, obj)
    if reader.faults:
        raise ValueError(f"{reader.faults[0].field}: {reader.faults[0].message}")
    return {**_TYPE, **to_json(obj)}


def _changed(binding: api_pb2.Binding, values: Any) -> api_pb2.Binding:
    """Take the node, the labels and the annotations from a reviewed Binding. Raises ApiError if they are invalid."""
    meta = values.get("metadata", {})
    changed = api_pb2.Binding(
        namespace=binding.namespace,
        name=binding.name,
        uid=binding.uid,
        resource_version=binding.resource_version,
        node_name=values.get("target", {}).get("name"),
        labels=meta.get("labels"),
        annotations=meta.get("annotations"),
    )
    check_bindings([changed])
    return changed
