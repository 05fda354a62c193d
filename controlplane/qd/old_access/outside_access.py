"""Finds the Ingresses and Services that are reachable although their annotations restrict access."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.kube.ingress_annotations import (
    OLD_RESTRICTED,
    restriction_of,
    restriction_of_backend,
    settings_by_class,
    show_names,
)
from controlplane.kube.ingresses import OLD_CLASS
from controlplane.kube.load_balancers import SOURCE_RANGES, is_on_nodes, source_ranges_of, unenforced_annotations
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.networking_v1_pb2 import Ingress
from controlplane.qd.old_access.grants import remove_annotations
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_open_ingresses", "find_open_load_balancers"]


def find_open_ingresses(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the Ingresses of built-in classes, and their backends, whose requests will be refused."""
    classes = settings_by_class(cluster.objects.get("IngressClass", ()))
    backends: set[str] = set()
    for ingress in cluster.all(Ingress):
        annotations = ingress.metadata.annotations
        settings = classes.get(ingress.spec.ingressClassName or annotations.get(OLD_CLASS, ""))
        found = restriction_of(annotations)
        was_refused = found is not None and not found.admits_everybody
        if settings is None or (was_refused and settings.get(OLD_RESTRICTED, "serve") != "serve"):
            continue
        backends.update(f"{ingress.metadata.namespace}/{name}" for name in _services_of(ingress))
        if found is not None:
            effect = f"its clients get 403, because nodes cannot enforce {show_names(found.annotations)}"
            yield Reliance(f"ingress {queue_key(ingress)}", effect, remove_annotations(ingress, found.annotations))
    for service in cluster.all(Service):
        if queue_key(service) in backends and (found := restriction_of_backend(service.metadata.annotations)):
            effect = f"clients of its Ingresses get 503, because nodes cannot enforce {show_names(found.annotations)}"
            yield Reliance(f"service {queue_key(service)}", effect, remove_annotations(service, found.annotations))


def _services_of(ingress: Ingress) -> Iterator[str]:
    yield ingress.spec.defaultBackend.service.name
    for rule in ingress.spec.rules:
        yield from (path.backend.service.name for path in rule.ingressRuleValue.http.paths)


def find_open_load_balancers(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the LoadBalancer Services that will lose their addresses, or some of their clients."""
    for service in cluster.all(Service):
        subject = f"service {queue_key(service)}"
        if is_on_nodes(service) and (found := unenforced_annotations(service)):
            effect = f"it loses its external addresses, because nodes cannot enforce {show_names(found)}"
            yield Reliance(subject, effect, remove_annotations(service, found))
        ranges = [] if service.spec.loadBalancerSourceRanges else [one.strip() for one in source_ranges_of(service)]
        is_proxied = any(one.ip and one.ipMode != "Proxy" for one in service.status.loadBalancer.ingress)
        if is_proxied and ranges and "0.0.0.0/0" not in ranges:
            effect = f"its external addresses serve only clients in {show_names(ranges)}"
            yield Reliance(subject, effect, remove_annotations(service, [SOURCE_RANGES]))
