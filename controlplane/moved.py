"""Keep the old names of moved modules importable, for programs that were written against earlier releases."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, Final

__all__ = ["MOVED", "RENAMED_MODULES", "install"]

#: The old name of a module → the modules that have its contents. All names are below ``controlplane``.
MOVED: Final = {
    "api.errors": ("kube.errors",),
    "api.patches.codec": ("api.codec",),
    "api.rules.users": ("kube.users",),
    "api.stored.byte_limited_cache": ("base.byte_limited_cache",),
    "api.stored_columns": ("api.columns",),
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
#: A folder → the modules that moved into it from its parent.
_SORTED_INTO: Final = {
    "controlplane.controllers.access": (
        "certificate_approver certificate_signer clusterroles root_certificates serviceaccounts"
    ),
    "controlplane.controllers.cluster": (
        "aggregation cleanup cleanup_decide custom_resources gc gc_decide namespace namespace_decide resourcequota "
        "state_metrics storage_migration"
    ),
    "controlplane.controllers.network": (
        "api_service endpoints endpoints_decide endpointslice endpointslice_decide endpointslice_mirroring "
        "load_balancer load_balancer_decide"
    ),
    "controlplane.controllers.nodes": (
        "agent_status kubelet_lifecycle kubelet_lifecycle_decide node_ipam node_leases nodelifecycle "
        "nodelifecycle_decide nodelifecycle_metrics tainteviction"
    ),
    "controlplane.controllers.storage": "ephemeral_volumes volumes volumes_decide",
    "controlplane.controllers.workloads": (
        "cronjob cronjob_decide daemonset daemonset_decide deployment deployment_decide deployment_status_decide "
        "disruption disruption_decide job job_count_decide job_decide pod_control podautoscaler podautoscaler_decide "
        "podautoscaler_metrics podautoscaler_usage readiness replicaset replicaset_decide replication_controller "
        "revisions rollout_decide statefulset statefulset_claims statefulset_decide"
    ),
    "node.dns": "cluster_names dns_message dns_server pod_names socket_handover",
    "node.kubelet": (
        "api_variables container_config container_end container_worker eviction hooks pod_scope pod_status pod_worker "
        "pods probes service_links supervision usage"
    ),
    "node.link": "node_object outbox session",
    "node.network": "address_use host_ports pod_routes podips",
    "node.proxy": "taken_ports",
    "node.rules": "environment pressure reconcile resize restart shutdown static_pods",
    "node.runtime": "logs",
    "node.serving": "exec forward https image_server resource_metrics server",
    "node.storage": "memory_volumes persistent_volumes pod_certificates pod_sources volumes",
}
#: The old name of a module or package → its new name. Both names give the same object.
RENAMED_MODULES: Final = {
    "chaos.bench": "tools.bench",
    "chaos.drill": "tools.drill",
    "chaos.report.markup": "controlplane.base.markup",
    "controlplane.cli.console": "chaos.console",
    **{
        f"{folder.rpartition('.')[0]}.{name}": f"{folder}.{name}"
        for folder, names in _SORTED_INTO.items()
        for name in names.split()
    },
}
#: Packages that only a clone of the repository has → the make target that runs them.
_TOOLS: Final = {"chaos.bench": "bench", "chaos.drill": "dr-drill"}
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


class _Renamer:
    """Finds and loads the modules of :data:`RENAMED_MODULES`, also for ``python -m``."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if (new := _new_name(name)) is None:
            return None
        if name in RENAMED_MODULES and PathFinder.find_spec(name, path) is not None:
            return None  # a program has a package ``node`` of its own
        if name in _TOOLS and (find_spec("tools") is None or find_spec(new) is None):
            text = f"{name} is a development tool: clone the repository, and run there: make {_TOOLS[name]}"
            raise ImportError(text, name=name)
        if (found := find_spec(new)) is None:
            return None
        loader: Any = self
        is_package = found.submodule_search_locations is not None
        return ModuleSpec(name, loader, origin=found.origin, loader_state=found, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which :meth:`exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state.name)

    def get_code(self, name: str) -> CodeType:
        spec = self.find_spec(name, None)
        assert spec is not None
        code: CodeType = spec.loader_state.loader.get_code(spec.loader_state.name)
        return code


def _new_name(name: str) -> str | None:
    package, _, module = name.rpartition(".")
    return f"{RENAMED_MODULES[package]}.{module}" if package in _TOOLS else RENAMED_MODULES.get(name)


def install() -> None:
    """Make the old names importable."""
    sys.meta_path.insert(0, _Renamer())  # or Python would load the modules of a renamed package a second time
    sys.meta_path.append(_Importer())
