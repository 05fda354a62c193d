"""Keep the old names of moved modules importable, for programs that were written against earlier releases."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

__all__ = ["MOVED", "install"]

#: The old name of a module → the modules that have its contents. All names are below ``controlplane``.
MOVED: Final = {
    "api.errors": ("kube.errors",),
    "api.patches.codec": ("api.codec",),
    "api.rules.users": ("kube.users",),
    "api.stored.byte_limited_cache": ("base.byte_limited_cache",),
    "base.cron": ("kube.cron",),
    "cli.diagnosis": ("diagnosis.cluster", "diagnosis.replicas"),
    "client.api_service": ("kube.api_service",),
    "client.codec": ("kube.encoding.documents", "kube.encoding.config_file", "api.codec"),
    "client.ingresses": ("kube.ingresses",),
    "client.kinds": ("kube.kinds",),
    "client.labels": ("kube.labels",),
    "client.load_balancers": ("kube.load_balancers",),
    "client.network_policies": ("kube.network_policies", "kube.objects"),
    "client.objects": ("kube.objects", "kube.pod_amounts"),
    "client.pod_manifest": ("api.static_pods",),
    "client.pod_states": ("kube.pod_states",),
    "client.serving": ("transport.server",),
    "client.tls": ("base.identity", "transport.channel", "transport.tls"),
    "client.tolerations": ("kube.tolerations",),
    "client.volumes": ("kube.volumes", "client.storage_objects"),
}
_PACKAGE: Final = "controlplane."
_RENAMED: Final = {"listen_on": "listen"}


class _Importer:
    """Finds and loads the modules of :data:`MOVED`. Python asks it only if no file has the name."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name.startswith(_PACKAGE) and name[len(_PACKAGE) :] in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        names = vars(module)
        for new in MOVED[module.__name__[len(_PACKAGE) :]]:
            names.update((name, value) for name, value in vars(import_module(_PACKAGE + new)).items() if name[0] != "_")
        names.update({old: names[new] for old, new in _RENAMED.items() if new in names})


def install() -> None:
    """Make the old names importable."""
    sys.meta_path.append(_Importer())
