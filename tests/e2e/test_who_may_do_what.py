"""``who_may_do_what.txt`` states who gets past the guard of each port and route of a machine.

The ports come from the kernel, the HTTP routes from the running processes, and the gRPC methods from ``proto/``. Each
route is tried at each port. A request that names an object asks for the Secret of another namespace.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import re
import ssl
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.qd.machine.tokens import JoinToken, authority_digest
from controlplane.transport.channel import new_channel
from controlplane.transport.tls import TlsFiles
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.hosts, pytest.mark.needs("kubectl", "kubernetes-client")]

_RECORD_ROUTES = """
import sys
if {{"server", "controlplane", "node"}} & set(sys.orig_argv[1:5]):
    from aiohttp.web import UrlDispatcher
    def freeze(router, original=UrlDispatcher.freeze):
        with open({path!r}, "a") as file:
            file.writelines(f"{{one.method}} {{one.resource.canonical}}\\n" for one in router.routes())
        original(router)
    UrlDispatcher.freeze = freeze
"""
_POD = """
{apiVersion: v1, kind: Pod, metadata: {name: canary}, spec: {terminationGracePeriodSeconds: 0, containers: [
  {name: main, image: host, command: [sleep, "9999"], readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}}]}}
"""
_EXAMPLES = {
    "/api/{path}": [
        "/api/v1/namespaces/default/pods", "/api/v1/namespaces/kube-system/secrets", "/api/v1/nodes",
        "/api/v1/nodes/m1/proxy/metrics",
    ],
    "/apis/{path}": ["/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"],
    "/openapi/{path}": ["/openapi/v3"],
    "/logs/pods/{path}": ["/logs/pods/"],
    "/livez/{check}": ["/livez/store"],
    "/healthz/{check}": ["/healthz/store"],
    "/readyz/{check}": ["/readyz/leader", "/readyz/session"],
}  # fmt: skip
_PLACE = {"namespace": "kube-system", "name": "x"}
_FIELDS = {
    **_PLACE, "resource": "secrets", "pod": "x", "service_account": "default", "bindings": [_PLACE],
    "object": {"config_map": {"metadata": _PLACE}}, "start": {"namespace": "kube-system", "pod": "x"},
    "hello": {"node_name": "m1"},
    "manifest": json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": _PLACE}).encode(),
}  # fmt: skip
_REFUSALS = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


@dataclass
class Caller:
    name: str
    ca: Path
    files: TlsFiles | None = None
    token: str = ""

    @property
    def headers(self):
        return {"authorization": f"Bearer {self.token}"} if self.token else {}

    def context(self):
        context = ssl.create_default_context(cafile=self.ca)
        if self.files:
            context.load_cert_chain(self.files.cert, self.files.key)
        return context

    def credentials(self):
        pair = (self.files.key.read_bytes(), self.files.cert.read_bytes()) if self.files else ()
        return grpc.ssl_channel_credentials(self.ca.read_bytes(), *pair)


async def try_http(caller, origin, routes, bodies):
    """Yield each route that exists, and whether the caller is admitted."""
    context = caller.context()
    async with aiohttp.ClientSession(origin, headers=caller.headers) as http:
        with suppress(aiohttp.ClientConnectionError):  # the port refuses this caller at the handshake
            async with http.get("/no-such-route", ssl=context) as answer:
                guards_everything = answer.status in (401, 403)
            for method, path in routes:
                body = bodies.get(path, {}) if method == "POST" else None
                async with http.request(method, path, ssl=context, json=body) as answer:
                    text = await answer.text()
                if guards_everything and answer.status in (401, 403):
                    yield "any HTTP request", False
                elif answer.status not in (404, 405):
                    is_refused = answer.status in (401, 403) or "this port needs HTTPS" in text
                    yield f"{method} {path}", not is_refused
                    if "metrics" in path:
                        yield f"{method} {path}, with names of pods", "canary" in text


def bodies_for_joining(pki):
    """Valid requests with a token that the cluster never made, and with the certificate of m1, but not its key."""
    token = str(JoinToken("abcdef", "a" * 26, authority_digest(pki.ca.read_bytes())))
    place, certificate = {"address": "127.0.0.1", "port": 7409}, pki.files(identity.node("m1")).cert.read_text()
    return {
        "/v1/join": {**place, "name": "m3", "replica": True, "node": True, "word": "x", "token": token},
        "/v1/recertify": {**place, "certificate": certificate, "signature": "00"},
    }


def grpc_methods():
    for path in sorted((REPOSITORY / "controlplane/pb").rglob("*_pb2_grpc.py")):
        module = ".".join(path.relative_to(REPOSITORY).parts).removesuffix("_grpc.py")
        for service in importlib.import_module(module).DESCRIPTOR.services_by_name.values():
            yield from service.methods
    for module in ("grpc_health.v1.health_pb2", "grpc_reflection.v1alpha.reflection_pb2"):
        for service in importlib.import_module(module).DESCRIPTOR.services_by_name.values():
            yield from service.methods


def request_for(method):
    kind = GetMessageClass(method.input_type)
    request = kind()
    for name, value in _FIELDS.items():
        with suppress(ValueError, TypeError):  # the message has no such field
            request.MergeFrom(kind(**{name: value}))
    return request.SerializeToString()


async def try_grpc(caller, address):
    async with new_channel(address, credentials=caller.credentials()) as channel:
        for method in grpc_methods():
            name = f"/{method.containing_service.full_name}/{method.name}"
            call = channel.unary_stream(name)(request_for(method), metadata=tuple(caller.headers.items()), timeout=30)
            try:
                await call.read()
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:  # the port has no gRPC, or refuses the handshake
                    return
                if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
                    yield f"gRPC {name}", error.code() not in _REFUSALS
            else:
                yield f"gRPC {name}", True
            call.cancel()


async def survey(host, ports, routes, bodies, callers):
    lines = {}
    for port in ports:
        admitted = {}
        for caller in callers:
            trials = [try_http(caller, f"https://{host}:{port}", routes, bodies), try_grpc(caller, f"{host}:{port}")]
            trials += [] if caller.files else [try_http(caller, f"http://{host}:{port}", routes, bodies)]
            for trial in trials:
                async for route, is_admitted in trial:
                    admitted.setdefault(route, {}).update({caller.name: None} if is_admitted else {})
        for route, names in sorted(admitted.items()):
            lines.setdefault(f"{route}: {' '.join(names) or '-'}", []).append(port)
    return sorted(f"{','.join(ports)} {line}" for line, ports in lines.items())


def test_each_port_and_route_admits_exactly_the_stated_callers(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(_RECORD_ROUTES.format(path=str(tmp_path / "routes")))
    (tmp_path / "pod.yaml").write_text(_POD)
    with machines_on(tmp_path, ["m1"], network=473) as machines:
        machines.install("m1", tmp_path / "site")
        machines.found("m1")
        host, pki = machines.hosts.address("m1"), Pki(tmp_path / "m1/pki")
        kubectl = ("kubectl", "--kubeconfig=m1/kubeconfig", "--cache-dir=cache")
        machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
        machines.qd("m1", "apply", "-f", "pod.yaml")
        machines.qd("m1", "certs", "issue", "user", "bob", "--role", "edit", "--namespace", "default")
        pki.issue(identity.node("m2"), ["m2"])
        # The folder has no record of this certificate, as if another machine or release had issued it.
        revoked = TlsFiles(pki.ca, tmp_path / "eve.crt", tmp_path / "eve.key")
        issued = pki.issue(identity.user("eve", [identity.ADMINS])).path
        issued.rename(revoked.cert)
        issued.with_suffix(".key").rename(revoked.key)
        machines.qd("m1", "certs", "revoke", "eve")
        machines.run("m1", *kubectl, "wait", "--for=condition=Ready", "pod/canary", f"--timeout={PATIENCE_S}s")
        token = machines.run(
            "m1", *kubectl, "exec", "canary", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"
        )
        machines.qd("m1", "prometheus", "--write", "monitoring")
        copied = TlsFiles(*(tmp_path / "monitoring" / name for name in ("ca.crt", "prometheus.crt", "prometheus.key")))
        callers = [
            Caller("nobody", pki.ca),
            Caller("pod", pki.ca, token=token.strip()),
            Caller("user", pki.ca, pki.files(identity.user("bob"))),
            Caller("node", pki.ca, pki.files(identity.node("m2"))),
            Caller("prometheus", pki.ca, copied),
            Caller("revoked", pki.ca, revoked),
        ]
        recorded = {tuple(line.replace("*", "GET").split()) for line in (tmp_path / "routes").read_text().splitlines()}
        routes = [(verb, one) for verb, path in recorded if verb != "HEAD" for one in _EXAMPLES.get(path, [path])]
        assert [path for _, path in routes if "{" in path] == []
        sockets = [line.split() for line in machines.run("m1", "ss", "-Hlntu").splitlines()]
        listening = {
            f"{words[0]} {re.sub(r'^127[.0-9]+', 'LOOPBACK', words[4])}".replace(host, "MACHINE") for words in sockets
        }
        ports = sorted(one.rpartition(":")[2] for one in listening if one.startswith("tcp MACHINE:"))
        found = [*sorted(listening), *asyncio.run(survey(host, ports, routes, bodies_for_joining(pki), callers))]
    (tmp_path / "found.txt").write_text("\n".join(found) + "\n")
    stated = (
        line.partition("#")[0].strip()
        for line in Path(__file__).with_name("who_may_do_what.txt").read_text().splitlines()
    )
    assert found == list(filter(None, stated))
