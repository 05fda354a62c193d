"""Keep the old names of modules, functions and classes working, for programs that were written for earlier releases.

Each use of an old name issues a DeprecationWarning with the new name. Nothing is imported before that use. The modules
themselves contain no aliases, so type checkers refuse the old names, and a compiled module needs no special code.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Sequence
from functools import partial, reduce
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

__all__ = ["MOVED", "RENAMED_MODULES", "RENAMED_NAMES", "install"]

#: The old name of a module → the modules that have its contents. All names are below ``controlplane``.
MOVED: Final = {
    "api.errors": ("kube.errors",),
    "api.patches.codec": ("api.codec",),
    "api.rules.users": ("kube.users",),
    "api.stored.byte_limited_cache": ("base.byte_limited_cache",),
    "api.stored_columns": ("api.columns",),
    "base.cron": ("kube.cron",),
    "base.loop_share": ("base.cooperative",),
    "cli.diagnosis": ("diagnosis.cluster", "diagnosis.replicas"),
    "client.api_service": ("kube.api_service",),
    "client.backoff": ("base.backoff",),
    "client.charge": ("client.fence",),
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
    "external.backend": ("external.group", "external.services", "server.etcd_backend"),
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
    "controlplane.cli.certs_rotate": "controlplane.machine.rotation_steps",
    "controlplane.cli.console": "chaos.console",
    "controlplane.cli.kubeadm": "controlplane.machine.kubeadm",
    "node.runtime.cri.pod_logs": "node.runtime.pod_logs",
    **{
        f"{folder.rpartition('.')[0]}.{name}": f"{folder}.{name}"
        for folder, names in _SORTED_INTO.items()
        for name in names.split()
    },
}
#: A module → the names that it has lost → their new places, as ``module:name``.
RENAMED_NAMES: Final = {
    "chaos.app.manifests": {"read_application": "chaos.app.sources:read_application"},
    "chaos.experiment.file": {"kind": "chaos.experiment.reader:kind"},
    "controlplane.api.access.node_access": {"why_no_token": "controlplane.api.access.node_access:why_not_for_pod"},
    "controlplane.api.codec": {"fields_from_dict": "controlplane.api.codec:read_object"},
    "controlplane.api.patches.codec": {"fields_from_dict": "controlplane.api.codec:read_object"},
    "controlplane.api.rules.apiextensions": {"new_definition": "controlplane.api.rules.apiextensions:accept"},
    "controlplane.api.rules.core.service": {
        "service_status_warnings": "controlplane.api.rules.addresses:load_balancer_warnings"
    },
    "controlplane.api.rules.networking": {
        "ingress_status_warnings": "controlplane.api.rules.addresses:load_balancer_warnings"
    },
    "controlplane.cli.backup.claims": {"newest_backup": "controlplane.cli.backup.choice:newest_backup"},
    "controlplane.cli.backup.common": {"connected": "controlplane.cli.common:CliSettings.connected"},
    "controlplane.cli.forecast": {"read_forecast": "controlplane.forecast.predict:predict_cooperatively"},
    "controlplane.cli.live_view": {"local_cluster_at": "controlplane.cli.common:CliSettings.local_at"},
    "controlplane.client.charge": {"take_charge": "controlplane.client.fence:acquire_fence"},
    "controlplane.client.codec": {"fields_from_dict": "controlplane.api.codec:read_object"},
    "controlplane.client.serving": {"listen_on": "controlplane.transport.server:listen"},
    "controlplane.cloud.manager": {"ObjectWriter": "controlplane.cloud.client:CloudClient"},
    "controlplane.controllers.workloads.podautoscaler_decide": {
        "PodUsage": "controlplane.controllers.workloads.podautoscaler_usage:PodUsage"
    },
    "controlplane.doctor.network": {"firewall": "controlplane.doctor.firewall:rules"},
    "controlplane.etcd.local_watch": {"SharedResponses": "controlplane.etcd.watch:SharedResponses"},
    "controlplane.machine.upkeep": {"entrances_of": "controlplane.machine.settings:MachineSettings.entrances"},
    "controlplane.rest.tables": {"shown": "controlplane.api.codec:as_answered"},
    "controlplane.scheduler.volumes": {"Terms": "controlplane.scheduler.claim_rules:Terms"},
    "node.ingress.forward": {
        "HEADER_BYTES_MAX": "node.ingress.server:HEADER_BYTES_MAX",
        "path_of": "node.ingress.headers:path_of",
    },
    "node.kubelet.usage": {"ContainerTotals": "node.serving.resource_metrics:ContainerTotals"},
    "node.serving.resource_metrics": {"measure_machine": "node.stats.containers:measure_machine"},
}
#: Packages that only a clone of the repository has → the make target that runs them.
_TOOLS: Final = {"chaos.bench": "bench", "chaos.drill": "dr-drill"}
_PACKAGE: Final = "controlplane."
#: The frames of these modules lie between a program and its use of an old name.
_MACHINERY: Final = (__name__, "importlib", "importlib._bootstrap", "importlib.util", "_frozen_importlib", "runpy")


def _fields_from_dict(new: Any, kind: Any, manifest: Any, unknown: list[str] | None = None) -> tuple[Any, tuple[()]]:
    return new(kind, manifest, unknown), ()


def _connected(new: Any, context: Any) -> Any:
    return new(import_module("controlplane.cli.common").settings_of(context))


def _measure_machine(new: Any) -> Any:
    machine = new()
    return import_module("node.serving.resource_metrics").MachineTotals(machine.cpu_s, machine.memory.working_set)


async def _read_forecast(new: Any, settings: Any, client: Any, names: Any, *, moves_volumes: bool = False) -> Any:
    cli = import_module("controlplane.cli.forecast")
    read = await cli.read_own(settings, client)
    return await new(*read, cli.SystemClock().wall_ms(), names, moves_volumes=moves_volumes)


#: Old functions whose arguments or results differ from the new function's. An adapter gets the new function first.
_ADAPTERS: Final[dict[str, Callable[..., Any]]] = {
    "connected": _connected,
    "entrances_of": lambda new, machine: new.fget(machine),
    "fields_from_dict": _fields_from_dict,
    "measure_machine": _measure_machine,
    "read_forecast": _read_forecast,
}


def _warn(old: str, new: str) -> None:
    """Issue a DeprecationWarning at the line that has used the name ``old``."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") in _MACHINERY:
        frame = frame.f_back
    text = f"{old} is deprecated; use {new}"
    if frame is None:  # python -m
        warnings.warn_explicit(text, DeprecationWarning, "<command line>", 1, "__main__")
        return
    module = frame.f_globals.get("__name__", "<string>")
    registry = frame.f_globals.setdefault("__warningregistry__", {})
    warnings.warn_explicit(text, DeprecationWarning, frame.f_code.co_filename, frame.f_lineno, module, registry)


def _add_old_names(module: ModuleType) -> None:
    """Let a module of :data:`RENAMED_NAMES` find its old names when they are used."""

    def find(name: str) -> Any:
        if (place := RENAMED_NAMES[module.__name__].get(name)) is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}", name=name, obj=module)
        _warn(f"{module.__name__}.{name}", place.replace(":", "."))
        new_module, _, path = place.partition(":")
        new: Any = reduce(getattr, path.split("."), import_module(new_module))
        return partial(_ADAPTERS[name], new) if name in _ADAPTERS else new

    if module.__name__ in RENAMED_NAMES:
        vars(module).setdefault("__getattr__", find)


class _LoaderWithOldNames:
    """Loads a module of :data:`RENAMED_NAMES` with its usual loader, for source or compiled code, and adds the old
    names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_old_names(module)


class _Importer:
    """Finds and loads the modules of :data:`MOVED`. Python asks it only if no file has the name."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name.startswith(_PACKAGE) and name[len(_PACKAGE) :] in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        places = [_PACKAGE + new for new in MOVED[module.__name__[len(_PACKAGE) :]]]
        _warn(module.__name__, " and ".join(places))
        for new in places:
            vars(module).update((name, value) for name, value in vars(import_module(new)).items() if name[0] != "_")
        _add_old_names(module)


class _Renamer:
    """Finds and loads the modules of :data:`RENAMED_MODULES`, also for ``python -m``. It also finds the modules of
    :data:`RENAMED_NAMES`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader: Any
        if name in RENAMED_NAMES and (spec := PathFinder.find_spec(name, path, target)) is not None:
            loader = _LoaderWithOldNames(spec.loader)
            spec.loader = spec.loader and loader  # a folder without __init__.py has no loader
            return spec
        if (new := _new_name(name)) is None:
            return None
        if name in RENAMED_MODULES and PathFinder.find_spec(name, path) is not None:
            return None  # a program has a package ``node`` of its own
        if name in _TOOLS and (find_spec("tools") is None or find_spec(new) is None):
            text = f"{name} is a development tool: clone the repository, and run there: make {_TOOLS[name]}"
            raise ImportError(text, name=name)
        if (found := find_spec(new)) is None:
            return None
        loader = self
        is_package = found.submodule_search_locations is not None
        return ModuleSpec(name, loader, origin=found.origin, loader_state=found, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which :meth:`exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        new = module.__spec__.loader_state.name
        _warn(module.__name__, new)
        sys.modules[module.__name__] = import_module(new)

    def get_code(self, name: str) -> CodeType:
        spec = self.find_spec(name, None)
        assert spec is not None
        if not name.endswith(".__main__"):  # the import of its package has warned
            _warn(name, spec.loader_state.name)
        code: CodeType = spec.loader_state.loader.get_code(spec.loader_state.name)
        return code


def _new_name(name: str) -> str | None:
    package, _, module = name.rpartition(".")
    return f"{RENAMED_MODULES[package]}.{module}" if package in _TOOLS else RENAMED_MODULES.get(name)


def install() -> None:
    """Make the old names importable."""
    sys.meta_path.insert(0, _Renamer())  # or Python would load the modules of a renamed package a second time
    sys.meta_path.append(_Importer())
