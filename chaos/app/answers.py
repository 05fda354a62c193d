"""Finds out how the URLs of a running application answer without faults, and so what the trials can judge."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from chaos.app.discovery import UrlRoute
from chaos.app.obstacles import NotWorkingError
from chaos.app.pod_reports import REPORTS_MAX, behind_service
from chaos.cluster.driver import Capability, ClusterDriver
from chaos.cluster.target import TargetUrl
from chaos.judge.urls import shown_url, shown_urls
from chaos.workload.application import manifest
from chaos.workload.urls import unanswered_urls
from controlplane.base.host.low_ports import on_host
from controlplane.client import GrpcClient, NotFoundError
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.ingresses import INGRESSES, addresses_of
from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["UrlFinder"]

_POLL_S: Final = 0.25
#: The time in which the URLs must answer after all pods are Ready. A guessed URL gets less if another one answers.
_ANSWER_S: Final = 30.0
_GUESS_S: Final = 5.0
_SETTLED_S: Final = 15.0
_SERVER_ERROR: Final = 500
#: A server that expects TLS or gRPC may refuse a plain GET with these.
_OTHER_PROTOCOL: Final = (400, 415, 426)


class UrlFinder:
    """Locates and tries the URLs of an application. ``notes`` receives sentences about the guesses that failed."""

    def __init__(self, driver: ClusterDriver, client: GrpcClient, slack: float) -> None:
        self._driver, self._client, self._slack = driver, client, slack
        self.notes: list[str] = []
        self._shown: dict[str, str] = {}

    async def wait(self, routes: Sequence[UrlRoute], *, are_guessed: bool) -> list[TargetUrl]:
        """Return the URLs when they answer. A guess that does not answer is replaced by a fallback, or dropped. A
        server that answers with errors is never judged by its open port.

        Raises:
            NotWorkingError: a given URL does not answer, or no guessed one, or all answers are errors.
        """
        began_s, is_last = time.monotonic(), False
        found: dict[str, TargetUrl] = {}
        self._shown = shown_urls(one.url for one in routes)
        while pending := [one for one in routes if one.url not in found]:
            is_settled = is_last or time.monotonic() - began_s > _SETTLED_S
            ask = partial(self._guess, is_settled=is_settled) if are_guessed else self._request
            results = list(zip(pending, await asyncio.gather(*map(ask, pending)), strict=True))
            found |= {route.url: url for route, url in results if isinstance(url, TargetUrl)}
            failures = [(route, why) for route, why in results if isinstance(why, str)]
            has_answers = any(not url.url.startswith("tcp:") for url in found.values())
            has_errors = any(_status(why) >= _SERVER_ERROR and not route.ingress for route, why in failures)
            is_enough = are_guessed and bool(found) and (has_answers or not has_errors)
            if is_last and failures and not is_enough:
                raise NotWorkingError(await self._described(failures, are_guessed=are_guessed))
            if is_last:
                self.notes += [f"{one.url} was not judged: it fails without faults ({why})." for one, why in failures]
                break
            is_last = time.monotonic() - began_s > self._slack * (_GUESS_S if is_enough else _ANSWER_S)
            await asyncio.sleep(_POLL_S)
        return [found[one.url] for one in routes if one.url in found]

    async def _guess(self, route: UrlRoute, *, is_settled: bool) -> TargetUrl | str:
        """Return the best URL of a guess that answers, or the reason why none does. A server that is still starting
        may be silent or answer 404, so a weaker judgement is accepted only when it ``is_settled``."""
        if isinstance(why := await self._request(route), TargetUrl) or not is_settled:
            return why
        for other in (replace(route, url=url) for url in route.fallbacks):
            status = 0 if route.ingress else _status(why)  # it may be that of the Ingress server
            if status and (status not in _OTHER_PROTOCOL or other.url.startswith("tcp:")):
                break
            if isinstance(answer := await self._request(other), TargetUrl):
                if (again := await self._request(route)) != why and (isinstance(again, TargetUrl) or _status(again)):
                    return again  # the port has opened just now
                if not route.is_protocol_unknown:
                    self.notes.append(f"{route.url} fails without faults ({why}), so {other.url} was judged.")
                return answer
            if _status(answer):
                route, why = other, answer
        if route.ingress or not 400 <= _status(why) < _SERVER_ERROR:
            return why
        self.notes.append(f"{route.url} has {why} without faults, which counted as good; --url names a better path.")
        return replace(await self.locate(route), statuses=(*range(200, 400), _status(why)))

    async def _request(self, route: UrlRoute) -> TargetUrl | str:
        """Return the located URL if it answers, or else its failure."""
        try:
            url = await self.locate(route)
        except (NotWorkingError, NotFoundError) as error:
            return str(error)
        return (await unanswered_urls([url], self._driver, 2 * self._slack, times=3)).get(url.url, url)

    async def _described(self, failures: Sequence[tuple[UrlRoute, str]], *, are_guessed: bool) -> str:
        lines = [
            f"{self._shown.get(route.url) or shown_url(route.url)} does not answer: {why}" for route, why in failures
        ]
        services = sorted({route.service for route, _ in failures if route.service})
        lines += [await behind_service(self._client, one) for one in services[:REPORTS_MAX]]
        return "\n".join(lines + ["If your users request other URLs, name them with --url."] * are_guessed)

    async def locate(self, route: UrlRoute) -> TargetUrl:
        """Find the address for a route. Raises NotWorkingError or NotFoundError if it has none yet."""
        address, url = self._driver.address, route.url
        if route.ingress and address:
            namespace, name = route.ingress.split("/")
            if address not in addresses_of(await self._client.get(INGRESSES, name, namespace=namespace)):
                raise NotWorkingError(f"the Ingress {route.ingress} has no address")
            return TargetUrl(url, (address, 443 if urlsplit(url).scheme == "https" else 80), route.service)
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
            service = await self._with_address(service)
        if not self._driver.can(Capability.POD_NETWORKS):
            return TargetUrl(url, on_host(service.spec.clusterIP, port), route.service, path=route.path)
        return TargetUrl(url, (service.spec.clusterIP, port), route.service, inside=True, path=route.path)

    async def _with_address(self, headless: Service) -> Service:
        """Return a Service with an address for the Ready pods of a headless Service, which are those that DNS names."""
        meta, ports = headless.metadata, [to_json(port) for port in headless.spec.ports]
        spec = {"selector": dict(headless.spec.selector), "ports": ports}
        applied = await self._client.apply(manifest("Service", f"{meta.name[:57]}-chaos", spec, meta.namespace))
        return applied.object.service


def _status(failure: str) -> int:
    """Return the HTTP status in the error of a request, or 0 if no answer came. A gRPC error is a server error."""
    code = failure.removeprefix("status ")
    return int(code) if code.isdecimal() else _SERVER_ERROR if failure.startswith("gRPC status") else 0
