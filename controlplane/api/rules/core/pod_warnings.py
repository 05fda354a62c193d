"""Warnings about valid but questionable values in an object, for the client that writes it. This module does no I/O and
reads no clock."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import Any, Final

from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Container, PodSpec, Service

__all__ = ["warnings_of"]

_BYTES: Final = ("ephemeral-storage", "memory")
#: The path to the pod spec of a workload. Each kind has a part of it.
_TO_PODS: Final = ("spec", "jobTemplate", "spec", "template", "spec")


def warnings_of(obj: Any) -> Iterator[str]:
    """Yield warnings, each with the path of its field. ``obj`` is Kubernetes' message of the kind."""
    if isinstance(obj, Service):
        yield from _of_service(obj)
        return
    path = []
    for name in _TO_PODS:
        if name in obj.DESCRIPTOR.fields_by_name:
            obj = getattr(obj, name)
            path.append(name)
    if isinstance(obj, PodSpec):
        for group in ("initContainers", "containers"):
            for index, container in enumerate(getattr(obj, group)):
                yield from _of_container(container, f"{'.'.join(path)}.{group}[{index}]")


def _of_container(container: Container, path: str) -> Iterator[str]:
    ports: dict[tuple[int, str], str] = {}
    for index, port in enumerate(container.ports):
        at = f"{path}.ports[{index}]"
        first = ports.setdefault((port.containerPort, port.protocol or "TCP"), at)
        if first != at:
            yield f"{at}: duplicate port definition with {first}"
    names: set[str] = set()
    for index, variable in enumerate(container.env):
        if variable.name in names:
            hidden = f'hides previous definition of "{variable.name}", which may be dropped when using apply'
            yield f"{path}.env[{index}]: {hidden}"
        names.add(variable.name)
    for part in ("requests", "limits"):
        quantities = getattr(container.resources, part)
        for resource in _BYTES:
            if (quantity := quantities.get(resource)) is not None and _has_fraction(quantity.string):
                yield (
                    f"{path}.resources.{part}[{resource}]: {quantity.string} is a fraction of a byte, since m is a "
                    "thousandth; M and Mi are millions"
                )


def _has_fraction(quantity: str) -> bool:
    try:
        return bool(to_nano(quantity or "0") % 10**9)
    except QuantityError:  # validation reports the invalid quantity
        return False


def _of_service(service: Service) -> Iterator[str]:
    for index, port in enumerate(service.spec.ports):
        if port.protocol == "SCTP":
            yield f"spec.ports[{index}].protocol: SCTP is served by agents with --proxy-mode nftables only"
    if service.spec.externalIPs:
        yield "spec.externalIPs is deprecated and may no longer be implemented in some clusters"
    if service.spec.trafficDistribution == "PreferClose":
        yield 'spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone"'
    for index, text in enumerate(service.spec.loadBalancerSourceRanges):
        try:
            address = ipaddress.ip_interface(text.strip())
        except ValueError:  # validation reports the invalid network
            continue
        if address.ip != address.network.network_address:
            yield (
                f'spec.loadBalancerSourceRanges[{index}]: CIDR value "{text}" is ambiguous in this context (should be '
                f'"{address.network}" or "{address.ip}/{address.max_prefixlen}"?)'
            )
