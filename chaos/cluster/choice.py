"""Turns a user's namespace, workloads and URLs into a target. It only reads the cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from chaos.cluster.addresses import resolve_url, service_url
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.target import DEFAULT_TARGET, Target, WorkloadName
from chaos.cluster.workloads import MESSAGES, list_messages, pods_wanted
from controlplane.base.errors import ConfigError
from controlplane.client import ApiClient, GrpcClient
from controlplane.kube.kinds import names_of

__all__ = ["NO_CHOICE", "TargetChoice"]

_WEB: Final = DEFAULT_TARGET.workloads[0]


@dataclass(frozen=True, slots=True)
class TargetChoice:
    """The options that name a target. Each of ``workloads`` is ``[KIND/]NAME``."""

    namespace: str = ""
    workloads: tuple[str, ...] = ()
    urls: tuple[str, ...] = ()

    @property
    def names_application(self) -> bool:
        """Whether the options ask for more than the namespace ``default``."""
        return bool(self.workloads or self.urls or self.namespace not in {"", _WEB.namespace})

    async def on(self, driver: ClusterDriver) -> Target:
        """Call :meth:`find` with a connection of its own."""
        async with GrpcClient(driver.spec.endpoints, credentials=driver.credentials()) as client:
            return await self.find(client, driver)

    async def find(self, client: ApiClient, driver: ClusterDriver | None = None) -> Target:
        """Return the target. Without a workload, it is ``default/web`` or the only workload of the namespace. Without
        URLs, each workload gets that of its Service.

        Raises:
            ConfigError: a workload is missing or ambiguous, or a URL is invalid; the message lists the candidates.
            ApiError: the cluster does not answer.
        """
        if self == NO_CHOICE:
            return DEFAULT_TARGET
        namespace = self.namespace or _WEB.namespace
        wanted = {
            WorkloadName(namespace, kind, workload.metadata.name): pods_wanted(workload)
            for kind, message in MESSAGES.items()
            for workload in await list_messages(client, message, namespace)
        }
        there = list(wanted)
        if _WEB in there and not self.names_application:
            return DEFAULT_TARGET
        if not there:
            raise ConfigError(
                f"the namespace {namespace} has no Deployment, StatefulSet or DaemonSet; see: qd get deployments -A"
            )
        workloads = tuple(dict.fromkeys(_named(word, there) for word in self.workloads)) or (_only(there),)
        if self.urls:
            urls = [await resolve_url(client, driver, url, namespace) for url in self.urls]
        else:
            urls = [url for workload in workloads if (url := await service_url(client, driver, workload))]
        is_replicated = all(wanted[name] > 1 for name in workloads)
        return Target(workloads, tuple(dict.fromkeys(urls)), is_replicated, has_named_urls=bool(self.urls))


NO_CHOICE: Final = TargetChoice()


def _only(there: list[WorkloadName]) -> WorkloadName:
    if _WEB in there:
        return _WEB
    if len(there) > 1:
        raise ConfigError(
            f"the namespace {there[0].namespace} has several workloads; choose with --workload: {_listed(there)}"
        )
    return there[0]


def _named(word: str, there: list[WorkloadName]) -> WorkloadName:
    kind, _, name = word.rpartition("/")
    found = [each for each in there if each.name == name and (not kind or kind.lower() in _spellings(each.kind))]
    if not found:
        raise ConfigError(f"--workload {word}: not in the namespace {there[0].namespace}, which has: {_listed(there)}")
    if len(found) > 1:
        raise ConfigError(f"--workload {word}: several kinds have this name; choose from: {_listed(found)}")
    return found[0]


def _spellings(kind: str) -> set[str]:
    _, _, resource, short_names, *_ = names_of("apps/v1", kind)
    return {kind.lower(), f"{kind.lower()}.apps", resource, *short_names}


def _listed(workloads: list[WorkloadName]) -> str:
    return ", ".join(f"{each.kind.lower()}/{each.name}" for each in workloads)
