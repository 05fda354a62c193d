"""Convert the ``DeleteOptions`` in the body or query of a request to requests of the service."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from controlplane.api.registry import Kind, invalid
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.errors import bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import bodies, parameters
from controlplane.rest.parameters import RequestTarget

__all__ = ["deletion", "eviction", "sent_options"]

_OPTIONS: Final = Kind("meta.k8s.io/v1", "DeleteOptions", "deleteoptions", (), False, DeleteOptions, "")
_POLICIES: Final = ("Foreground", "Background", "Orphan")


async def sent_options(request: web.Request) -> DeleteOptions:
    """Read the options of a deletion. Options in the body take precedence over options in the query.

    Raises:
        ApiError: the options cannot be read, or contradict each other.
    """
    said = await bodies.value(request)
    said = {} if said is None else said
    if not isinstance(said, dict):
        raise bad_request("the body of a delete request is DeleteOptions, a JSON object")
    asked: dict[str, Any] = {}
    if (grace_s := parameters.number(request, "gracePeriodSeconds")) is not None:
        asked["gracePeriodSeconds"] = grace_s
    if not {"propagationPolicy", "orphanDependents"} & said.keys():
        if policy := request.query.get("propagationPolicy"):
            asked["propagationPolicy"] = policy
        if "orphanDependents" in request.query:
            asked["orphanDependents"] = parameters.flag(request, "orphanDependents")
    return _read({**asked, **said})


def _read(said: Any) -> DeleteOptions:
    options, reader = DeleteOptions(), MessageReader(unknown=[])
    reader.read(said, options)
    if reader.faults:
        fault = reader.faults[0]
        raise bad_request(f"the DeleteOptions cannot be read: {fault.field}: {fault.message}")
    faults = FieldErrors()
    if options.HasField("propagationPolicy"):
        faults.one_of("propagationPolicy", options.propagationPolicy, _POLICIES)
        if options.HasField("orphanDependents"):
            text = "orphanDependents and deletionPropagation cannot be both set"
            faults.invalid("propagationPolicy", options.propagationPolicy, text)
    for dry_run in options.dryRun:
        faults.one_of("dryRun", dry_run, ("All",))
    for name in ("uid", "resourceVersion"):
        if options.preconditions.HasField(name) and not getattr(options.preconditions, name):
            faults.required(f"preconditions.{name}", "no object has an empty one")
    if faults.causes:
        raise invalid(_OPTIONS, "", faults)
    return options


def _policy(options: DeleteOptions) -> str:
    if options.HasField("orphanDependents"):
        return "Orphan" if options.orphanDependents else "Background"
    return options.propagationPolicy


def _write_options(request: web.Request, options: DeleteOptions) -> api_pb2.WriteOptions:
    """The write options of a deletion. It is a dry run if the body or the query requests one."""
    found = parameters.write_options(request)
    found.dry_run = found.dry_run or bool(options.dryRun)
    return found


def deletion(request: web.Request, target: RequestTarget, options: DeleteOptions) -> api_pb2.DeleteRequest:
    """The request to delete one object."""
    return api_pb2.DeleteRequest(
        resource=target.kind.request_name,
        namespace=target.namespace,
        name=target.name,
        grace_period_seconds=options.gracePeriodSeconds if options.HasField("gracePeriodSeconds") else None,
        propagation_policy=_policy(options),
        default_propagation_policy="Orphan" if target.kind.orphans_by_default else "",
        uid=options.preconditions.uid,
        resource_version=options.preconditions.resourceVersion,
        options=_write_options(request, options),
    )


def eviction(request: web.Request, target: RequestTarget, sent: Any) -> api_pb2.EvictRequest:
    """The request to evict a pod. ``sent`` is the body of a POST to ``pods/NAME/eviction``.

    Raises:
        ApiError: the body cannot be read, or names another pod than the path.
    """
    sent = {} if sent is None else sent
    meta = (sent.get("metadata") or {}) if isinstance(sent, dict) else None
    if not isinstance(meta, dict):
        raise bad_request("the body is no Eviction")
    if meta.get("name") not in (None, "", target.name):
        raise bad_request("name in URL does not match name in Eviction object")
    options = _read(sent.get("deleteOptions") or {})
    return api_pb2.EvictRequest(
        namespace=target.namespace,
        name=target.name,
        grace_period_seconds=options.gracePeriodSeconds if options.HasField("gracePeriodSeconds") else None,
        propagation_policy=_policy(options),
        uid=options.preconditions.uid,
        resource_version=options.preconditions.resourceVersion,
        options=_write_options(request, options),
    )
