"""Finds out how the URLs of a running application answer without faults, and so what the trials can judge."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import urlsplit

from chaos.app.discovery import UrlRoute
from chaos.app.manifests import Application, items, name_of, namespace_of
from chaos.app.obstacles import NotWorkingError
from chaos.app.pod_reports import REPORTS_MAX, behind_service
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.target import TargetUrl
from chaos.judge.urls import shown_url
from chaos.workload.application import manifest
from chaos.workload.urls import unanswered_urls
from controlplane.base.low_ports import on_host
from controlplane.client import GrpcClient, NotFoundError
from controlplane.kube.encoding.values import at
from controlplane.kube.ingresses import INGRESSES, addresses_of
from controlplane.local.cluster import LocalCluster
from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["UrlFinder"]

_POLL_S: Final = 0.25
#: The time in which the URLs must answer after all pods are Ready. A guessed URL gets less if another one answers.
_ANSWER_S: Final = 30.0
_GUESS_S: Final = 5.0
_SERVER_ERRORS: Final = ("status 5", "gRPC status")
#: A server that expects TLS or gRPC may refuse a plain GET with these.
_OTHER_PROTOCOL: Final = ("status 400", "status 415", "status 426")


class UrlFinder:
    """Locates and tries the URLs of an application. ``notes`` receives sentences about the guesses that failed."""

    def __init__(self, local: LocalCluster, client: GrpcClient, application: Application, slack: float) -> None:
        self._local, self._client, self._application, self._slack = local, client, application, slack
        self.notes: list[str] = []

    async def wait(self, routes: Sequence[UrlRoute], *, are_guessed: bool) -> list[TargetUrl]:
        """Return the URLs when they answer. A guess that does not answer is replaced by a fallback, or dropped. A
        server that answers with errors is never judged by its open port.

        Raises:
            NotWorkingError: a given URL does not answer, or no guessed one, or a Service answers only with errors.
        """
        began_s, is_last = time.monotonic(), False
        found: dict[str, TargetUrl] = {}
        while pending := [one for one in routes if one.url not in found]:
            asked = (self._guess(one, is_last=is_last) if are_guessed else self._request(one) for one in pending)
            results = list(zip(pending, await asyncio.gather(*asked), strict=True))
            found |= {route.url: url for route, url in results if isinstance(url, TargetUrl)}
            failures = [(route, why) for route, why in results if isinstance(why, str)]
            working = {url.service for url in found.values() if not url.url.startswith("tcp:")}
            has_errors = any(
                why.startswith(_SERVER_ERRORS) and not route.ingress and route.service not in working
                for route, why in failures
            )
            is_enough = are_guessed and bool(found) and not has_errors
            if is_last and failures and not is_enough:
                raise NotWorkingError(await self._described(failures, are_guessed=are_guessed))
            if is_last:
                self.notes += [f"{one.url} was not judged: it fails without faults ({why})." for one, why in failures]
                break
            is_last = time.monotonic() - began_s > self._slack * (_GUESS_S if is_enough else _ANSWER_S)
            await asyncio.sleep(_POLL_S)
        return [found[one.url] for one in routes if one.url in found]

    async def _guess(self, route: UrlRoute, *, is_last: bool) -> TargetUrl | str:
        """Return the best URL of a guess that answers, or the reason why the first one does not."""
        if isinstance(why := await self._request(route), TargetUrl):
            return why
        others = [replace(route, url=url) for url in route.fallbacks]
        if route.ingress:  # the status may be that of the Ingress server
            others *= is_last
        elif why.startswith(("status", "gRPC status")):
            others = [one for one in others if why in _OTHER_PROTOCOL and not one.url.startswith("tcp:")]
        elif others and (is_last or route.is_blind) and isinstance(await self._request(others[-1]), TargetUrl):
            others.insert(0, route)  # the port may have opened just now
        else:
            return why
        for other in others:
            if isinstance(answer := await self._request(other), TargetUrl):
                if not route.is_blind and other != route:
                    self.notes.append(f"{route.url} fails without faults ({why}), so {other.url} was judged.")
                return answer
            if answer.startswith(("status", "gRPC status")) and not route.ingress:
                route, why = other, answer
                if answer not in _OTHER_PROTOCOL:
                    break
        if route.ingress or not why.startswith("status 4"):
            return why
        self.notes.append(f"{route.url} has {why} without faults, which counted as good; --url names a better path.")
        return replace(await self.locate(route), statuses=(*range(200, 400), int(why.removeprefix("status "))))

    async def _request(self, route: UrlRoute) -> TargetUrl | str:
        """Return the located URL if it answers, or else its failure."""
        try:
            url = await self.locate(route)
        except (NotWorkingError, NotFoundError) as error:
            return str(error)
        return (await unanswered_urls([url], self._local, 2 * self._slack, times=3)).get(url.url, url)

    async def _described(self, failures: Sequence[tuple[UrlRoute, str]], *, are_guessed: bool) -> str:
        lines = [f"{shown_url(route.url)} does not answer: {why}" for route, why in failures]
        services = sorted({route.service for route, _ in failures if route.service})
        lines += [await behind_service(self._client, one) for one in services[:REPORTS_MAX]]
        return "\n".join(lines + ["If your users request other URLs, name them with --url."] * are_guessed)

    async def locate(self, route: UrlRoute) -> TargetUrl:
        """Find the address for a route. Raises NotWorkingError or NotFoundError if it has none yet."""
        machines, url = self._local if isinstance(self._local, MachineCluster) else None, route.url
        if route.ingress and machines is not None:
            namespace, name = route.ingress.split("/")
            if machines.address not in addresses_of(await self._client.get(INGRESSES, name, namespace=namespace)):
                raise NotWorkingError(f"the Ingress {route.ingress} has no address")
            return TargetUrl(url, (machines.address, 443 if urlsplit(url).scheme == "https" else 80), route.service)
        if not route.service:
            raise NotWorkingError("its backend is not a Service")
        if route.ingress or route.path:  # no Gateway runs, and a local cluster's Ingress has no lasting address
            url = urlsplit(url)._replace(scheme="http").geturl()
        namespace, name = route.service.split("/", 1)
        service = await self._client.get(Service, name, namespace=namespace)
        port = next((one.port for one in service.spec.ports if route.port in (one.port, one.name)), None)
        if port is None:
            raise NotWorkingError(f"the Service {route.service} has no port {route.port}")
        if service.spec.clusterIP == "None":
            service = await self._with_address(route.service)
        if machines is None:
            return TargetUrl(url, on_host(service.spec.clusterIP, port), route.service, path=route.path)
        return TargetUrl(url, (service.spec.clusterIP, port), route.service, inside=True, path=route.path)

    async def _with_address(self, key: str) -> Service:
        """Return a Service with an address for the Ready pods of a headless Service, which are those that DNS names."""
        namespace, name = key.split("/")
        headless = next(
            one for one in self._application.of_kind("Service") if f"{namespace_of(one)}/{name_of(one)}" == key
        )
        spec = {"selector": at(headless, "spec", "selector"), "ports": items(headless, "spec", "ports")}
        applied = await self._client.apply(manifest("Service", f"{name[:57]}-chaos", spec, namespace))
        return applied.object.service
