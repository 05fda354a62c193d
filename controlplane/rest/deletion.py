"""Read the ``DeleteOptions`` in the body or query of a deletion or eviction, and shape the answer."""

from __future__ import annotations

import re
from typing import Any, Final

from aiohttp import web

from controlplane.api.options import Deletion
from controlplane.api.registry import Kind, invalid
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.errors import bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.k8s.policy_v1_pb2 import Eviction
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import bodies, request_parsing, status
from controlplane.rest.query_parameters import check_dry_run, refuse_options, write_options
from controlplane.rest.request_parsing import REQUEST, RequestTarget

__all__ = ["as_before_deletion", "deletion", "deletion_write_options", "eviction_options", "gone", "sent_options"]

_POLICIES: Final = ("Foreground", "Background", "Orphan")
#: Preconditions that no object meets. They stand for empty and malformed ones, which the API server would not check.
_NO_UID: Final = "(empty)"
_NO_VERSION: Final = str(10**18)
_JOB_WARNING: Final = (
    "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set "
    "propagationPolicy=Orphan to suppress this warning"
)


async def sent_options(request: web.Request, kind: Kind) -> DeleteOptions:
    """Read the options of a deletion from the body. Without a body, they are in the query.

    Raises:
        ApiError: the options cannot be read, or contradict each other.
    """
    request[REQUEST].warnings.validation = "Ignore"
    said = await bodies.value(request)
    if said is not None and (not isinstance(said, dict) or said.get("kind") not in (None, "", "DeleteOptions")):
        raise bad_request("the body of a delete request must be DeleteOptions")
    options = _read(_in_query(request) if said is None else said)
    if kind.qualified == "jobs.batch" and not _policy(options):
        request[REQUEST].warnings.warn([_JOB_WARNING])
    return options


def _in_query(request: web.Request) -> dict[str, Any]:
    query = request.query
    return {
        "gracePeriodSeconds": request_parsing.integer(request, "gracePeriodSeconds"),
        "preconditions": {name: query.get(name) for name in ("uid", "resourceVersion")},
        "orphanDependents": request_parsing.flag(request, "orphanDependents") if "orphanDependents" in query else None,
        "propagationPolicy": query.get("propagationPolicy"),
        "dryRun": query.getall("dryRun", []),
    }


def _read(said: Any) -> DeleteOptions:
    options, reader = DeleteOptions(), MessageReader(unknown=[])
    reader.read(said, options)
    if reader.faults:
        fault = reader.faults[0]
        raise bad_request(f"the DeleteOptions cannot be read: {fault.field}: {fault.message}")
    _check(options)
    return options


def _check(options: DeleteOptions) -> None:
    """Validate the options, and replace the preconditions that no object can meet."""
    faults = FieldErrors()
    if options.HasField("propagationPolicy"):
        if options.HasField("orphanDependents"):
            text = "orphanDependents and deletionPropagation cannot be both set"
            faults.invalid("propagationPolicy", options.propagationPolicy, text)
        faults.one_of("propagationPolicy", options.propagationPolicy, _POLICIES)
    check_dry_run(list(options.dryRun), faults)
    refuse_options("DeleteOptions", faults)
    wanted = options.preconditions
    if wanted.HasField("uid") and not wanted.uid:
        wanted.uid = _NO_UID
    if wanted.HasField("resourceVersion") and not re.fullmatch("[1-9][0-9]{0,17}", wanted.resourceVersion):
        wanted.resourceVersion = _NO_VERSION


def _policy(options: DeleteOptions) -> str:
    if options.HasField("orphanDependents"):
        return "Orphan" if options.orphanDependents else "Background"
    return options.propagationPolicy


def deletion_write_options(request: web.Request, options: DeleteOptions) -> api_pb2.WriteOptions:
    """The write options of a deletion. It is a dry run if the body or the query requests one. Kubernetes ignores the
    query if there is a body, and would delete the object."""
    return api_pb2.WriteOptions(dry_run=bool(options.dryRun) or "dryRun" in request.query)


def gone(kind: Kind, obj: Any) -> dict[str, Any]:
    """The Status that tells that an object has been removed."""
    group = {"group": kind.group} if kind.group else {}
    return status.success(details={"name": obj.metadata.name, **group, "kind": kind.resource, "uid": obj.metadata.uid})


def as_before_deletion(kind: Kind, obj: Any, before: Any) -> None:
    """Give an object that a deletion has removed its metadata from before the request, as Kubernetes answers.

    Kubernetes stores the marks of deletion first only for namespaces, and for pods whose grace period has not ended.
    These objects stay as they are.
    """
    is_grace_over = before.HasField("deletionTimestamp") and not before.deletionGracePeriodSeconds
    if kind.qualified == "namespaces" or (kind.qualified == "pods" and not is_grace_over):
        return
    version = obj.metadata.resourceVersion
    obj.metadata.CopyFrom(before)
    obj.metadata.resourceVersion = version


def deletion(target: RequestTarget, options: DeleteOptions) -> Deletion:
    """The deletion or eviction of one object."""
    return Deletion(
        target.namespace,
        target.name,
        grace_s=options.gracePeriodSeconds if options.HasField("gracePeriodSeconds") else None,
        propagation_policy=_policy(options),
        default_propagation_policy="Orphan" if target.kind.orphans_by_default else "",
        uid=options.preconditions.uid,
        resource_version=options.preconditions.resourceVersion,
    )


def eviction_options(request: web.Request, target: RequestTarget, sent: Any) -> DeleteOptions:
    """Read the options of an eviction. ``sent`` is the body of a POST to ``pods/NAME/eviction``.

    Raises:
        ApiError: the body cannot be read, or names another pod than the path.
    """
    write_options(request)
    body = bodies.as_message(request, sent, Eviction, "policy/v1", "policy/v1beta1")
    if body.metadata.name != target.name:
        raise bad_request("name in URL does not match name in Eviction object")
    bodies.check_namespace(body.metadata, target)
    options = body.deleteOptions
    if options.ignoreStoreReadErrorWithClusterBreakingPotential:
        faults = FieldErrors()
        path = "deleteOptions.ignoreStoreReadErrorWithClusterBreakingPotential"
        faults.invalid(path, True, "can not be set for pod eviction")
        raise invalid(Kind("policy/v1", "Eviction", "evictions"), target.name, faults)
    _check(options)
    return options
