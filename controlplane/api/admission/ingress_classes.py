"""The class of new clusters, the default class of new Ingresses, and warnings about unenforced access rules."""

from __future__ import annotations

from typing import Final

from controlplane.api.admission.claims import make_once, newest_default
from controlplane.api.admission.step import Write
from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, kv_errors
from controlplane.base.rand import Rand
from controlplane.kube.ingress_annotations import OLD_RESTRICTED, restriction_of, settings_by_class
from controlplane.kube.ingresses import CONTROLLER, DEFAULT_CLASS, OLD_CLASS, built_in_classes, class_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass

__all__ = ["IngressClasses", "protect_on_old_agents"]

#: This key exists once the class ``quarterdeck`` was created.
_MADE_KEY: Final = b"/quarterdeck/ingress-class"


class IngressClasses:
    """The admission of Ingresses."""

    def __init__(self, store: ObjectStore, classes: Kind) -> None:
        self._store = store
        self._classes = classes

    async def make_built_in(self, ingresses: Kind, *, now_s: int, rand: Rand) -> None:
        """Create the class ``quarterdeck``, once in the life of a cluster. The leader calls this.

        The class is the default only if there are no Ingresses and classes yet. Otherwise an upgrade would open ports
        and take Ingresses from another controller.
        """
        made = IngressClass()
        made.metadata.name = "quarterdeck"
        if not (await self._has_objects(self._classes) or await self._has_objects(ingresses)):
            made.metadata.annotations[DEFAULT_CLASS] = "true"
        made.metadata.annotations[OLD_RESTRICTED] = "refuse"
        made.spec.controller = CONTROLLER
        await make_once(self._store, self._classes, made, _MADE_KEY, now_s=now_s, rand=rand)

    async def _has_objects(self, kind: Kind) -> bool:
        start = storage.prefix_of(kind, "")
        request = etcd.RangeRequest(key=start, range_end=storage.prefix_end(start), keys_only=True, limit=1)
        with kv_errors():
            return bool((await self._store.kv.range(request)).kvs)

    async def complete(self, ingress: Ingress) -> None:
        """Set the default class, if there is one, in a new Ingress that does not specify a class."""
        if ingress.spec.HasField("ingressClassName") or OLD_CLASS in ingress.metadata.annotations:
            return
        if default := await newest_default(self._store, self._classes, DEFAULT_CLASS):
            ingress.spec.ingressClassName = default

    async def warn_of_restriction(self, write: Write) -> None:
        """Warn if an Ingress of a built-in class has annotations that restrict access."""
        restriction = restriction_of(write.new.metadata.annotations) if write.request.warnings.is_read else None
        if restriction is None:
            return
        classes = (await list_page(self._store.kv, self._classes, "", serializable=True)).objects()
        if class_of(write.new) in built_in_classes(classes):
            write.request.warnings.warn([str(restriction)])


async def protect_on_old_agents(write: Write) -> None:
    """Make agents of earlier releases refuse the restricted Ingresses of a built-in class, as ours always do. Such
    agents run during an upgrade, and after a return."""
    if settings_by_class([write.new]):
        write.new.metadata.annotations.setdefault(OLD_RESTRICTED, "refuse")
