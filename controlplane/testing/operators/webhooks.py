"""Routes the operator's webhooks to its process, and does the work of cert-manager.

A webhook keeps its Service, so the API server checks the name in the certificate as usual, and an operator may write
its own ``caBundle``. The Service gets an endpoint on loopback, where the process listens.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import member
from controlplane.base.security.pki import Authority
from controlplane.kube.encoding.values import at, items_at
from controlplane.testing.operators.deployment import WORKLOADS, OperatorDeployment, object_references
from controlplane.testing.operators.manifests import Manifest, webhooks_in

__all__ = ["POD_ADDRESS", "WEBHOOK_KINDS", "OperatorWebhooks", "closed_port_note", "without_admission"]

#: The operator's address. The API accepts loopback addresses as endpoints only in the range of pods.
POD_ADDRESS: Final = "127.255.255.254"
WEBHOOK_KINDS: Final = ("MutatingWebhookConfiguration", "ValidatingWebhookConfiguration")
#: The port of controller-runtime's webhook server.
_DEFAULT_PORT: Final = 9443


class OperatorWebhooks:
    """Changes ``manifests`` in place, so that webhooks reach the operator and trust its certificate.

    Args:
        is_enabled: the operator serves admission webhooks.

    Attributes:
        certificate: the files ``tls.crt``, ``tls.key`` and ``ca.crt``.
        ports: the ports at which the operator must serve admission webhooks.
        is_routed: an admission or conversion webhook leads to the operator, which therefore needs ``certificate``.
        left_out: the names of the admission webhooks that nothing would answer.
    """

    def __init__(self, manifests: list[Manifest], own: OperatorDeployment | None, *, is_enabled: bool) -> None:
        self._manifests = manifests
        self._own = own
        self.ports: set[int] = set()
        self.is_routed = False
        self.left_out: list[str] = []
        self.certificate = _certificate(manifests)
        self._supply_secrets()
        self._injects_authority = not self._issues_own_certificate()
        for manifest in list(manifests):
            if manifest["kind"] in WEBHOOK_KINDS and isinstance(manifest.get("webhooks"), list):
                is_served = is_enabled and manifest["apiVersion"].endswith("/v1")
                manifest["webhooks"] = [one for one in manifest["webhooks"] if self._keep(one, is_enabled=is_served)]
            elif _service_of(conversion := at(manifest, "spec", "conversion", "webhook")):
                self._route(conversion["clientConfig"])

    def _keep(self, webhook: Any, *, is_enabled: bool) -> bool:
        if not _service_of(webhook):
            return True
        if is_enabled and (port := self._route(webhook["clientConfig"])):
            self.ports.add(port)
            return True
        self.left_out.append(str(webhook.get("name")))
        return False

    def _route(self, client: dict[str, Any]) -> int | None:
        """Lead a ``clientConfig`` to the operator, and return its port. None: the Service is another program's."""
        name, namespace = client["service"]["name"], client["service"]["namespace"]
        number = client["service"].get("port") or 443
        applied = self._find("Service", name, namespace)
        if self._is_foreign(at(applied, "spec", "selector")):
            return None
        port = next((one for one in items_at(applied, "spec", "ports") if at(one, "port") == number), None)
        if port is None:
            port = {"name": f"port-{number}", "port": number, "targetPort": _DEFAULT_PORT}
        metadata = {"name": name, "namespace": namespace}
        if applied is None:
            self._manifests.append(
                {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [port]}}
            )
        else:
            applied["metadata"] |= metadata
        target = self._port_number(port.get("targetPort") or number)
        metadata = {"name": f"{name}-{number}", "namespace": namespace, "labels": {"kubernetes.io/service-name": name}}
        endpoints = {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": metadata,
            "addressType": "IPv4",
            "endpoints": [{"addresses": [POD_ADDRESS]}],
            "ports": [{"name": port.get("name", ""), "port": target}],
        }
        if endpoints not in self._manifests:
            self._manifests.append(endpoints)
        if self._injects_authority:
            client["caBundle"] = _encoded(_certificates_in(client.get("caBundle")) + self.certificate["ca.crt"])
        self.is_routed = True
        return target

    def _is_foreign(self, selector: Any) -> bool:
        if not selector or not isinstance(selector, dict) or (self._own and self._own.is_selected_by(selector)):
            return False
        others = (OperatorDeployment(one, {}) for one in self._manifests if one["kind"] in WORKLOADS)
        return any(one.is_selected_by(selector) for one in others)

    def _port_number(self, port: Any) -> int:
        if isinstance(port, int):
            return port
        declared = items_at(self._own and self._own.container, "ports")
        return next((at(one, "containerPort") for one in declared if at(one, "name") == port), _DEFAULT_PORT)

    def _find(self, kind: str, name: str, namespace: str) -> Manifest | None:
        for one in self._manifests:
            metadata = one["metadata"]
            if (one["kind"], metadata["name"]) == (kind, name) and metadata.get("namespace") in (None, "", namespace):
                return one
        return None

    def _mounted_certificates(self) -> Iterator[tuple[str, dict[str, Any], list[str]]]:
        """Yield each mounted Secret that seems to be for a certificate: its name, its reference, and the keys that the
        volume, the arguments or the variables name."""
        for volume in self._own.volumes() if self._own else ():
            mounts = items_at(self._own and self._own.container, "volumeMounts")
            paths = [at(one, "mountPath") for one in mounts if at(one, "name") == volume["name"]]
            for kind, name, reference in object_references(volume):
                if kind == "Secret" and any(word in f"{name} {volume['name']} {paths}" for word in ("cert", "tls")):
                    keys = [str(at(one, "key")) for one in items_at(reference, "items")]
                    yield name, reference, keys or self._files_named_in(paths)

    def _files_named_in(self, folders: Sequence[Any]) -> list[str]:
        words = str([at(self._own and self._own.container, key) for key in ("command", "args", "env")])
        patterns = (rf"['=]{re.escape(str(one).rstrip('/'))}/(\w[\w.-]*)'" for one in folders)
        return [name for pattern in patterns for name in re.findall(pattern, words)]

    def _supply_secrets(self) -> None:
        """Create the Secrets of Certificates, and those without which the operator's pod could not start."""
        home = self._own.namespace if self._own else ""
        wanted: dict[tuple[str, str], list[str]] = {
            (str(at(one, "spec", "secretName")), one["metadata"].get("namespace") or home): []
            for one in self._manifests
            if one["kind"] == "Certificate" and "cert-manager" in one["apiVersion"] and at(one, "spec", "secretName")
        }
        for name, reference, keys in self._mounted_certificates():
            if (name, home) in wanted or not (reference.get("optional") or self._find("Secret", name, home)):
                wanted.setdefault((name, home), []).extend(keys)
        for (name, namespace), keys in wanted.items():
            if (secret := self._find("Secret", name, namespace)) is None:
                metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
                secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "kubernetes.io/tls"}
                self._manifests.append(secret)
            files = self.certificate | {key: self.certificate[_file_for(key)] for key in keys}
            secret["data"] = (secret.get("data") or {}) | {key: _encoded(text) for key, text in files.items()}

    def _issues_own_certificate(self) -> bool:
        """Whether the operator mounts only empty Secrets for certificates. It then also writes the ``caBundle``."""
        home = self._own.namespace if self._own else ""
        secrets = [self._find("Secret", name, home) for name, *_ in self._mounted_certificates()]
        return bool(secrets) and all(one and not one.get("data") and not one.get("stringData") for one in secrets)


def without_admission(manifest: Manifest) -> Manifest:
    """Return an object without the admission webhooks that lead to a Service."""
    if manifest["kind"] not in WEBHOOK_KINDS:
        return manifest
    return manifest | {"webhooks": [one for one in items_at(manifest, "webhooks") if not _service_of(one)]}


def closed_port_note(port: int) -> str:
    return (
        f"The admission webhooks were left out, because the operator does not listen on port {port}. Switch its "
        "webhook server on, or set ENABLE_WEBHOOKS=false to save the wait for it."
    )


def _service_of(webhook: Any) -> dict[str, Any] | None:
    service = at(webhook, "clientConfig", "service")
    return service if all(isinstance(at(service, key), str) for key in ("name", "namespace")) else None


def _certificate(manifests: Sequence[Manifest]) -> dict[str, str]:
    """Issue one certificate for the Services of all webhooks."""
    services = filter(None, map(_service_of, webhooks_in(manifests)))
    hosts = {f"{service['name']}.{service['namespace']}.svc" for service in services}
    now_ms = SystemClock().wall_ms()
    authority = Authority.create("qd operator test", now_ms=now_ms)
    pair = authority.issue(member("operator"), names=[*sorted(hosts), "localhost", "127.0.0.1"], now_ms=now_ms)
    files = {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": authority.pair.certificate}
    return {name: data.decode() for name, data in files.items()}


def _file_for(key: str) -> str:
    """Return the usual name for a key of a Secret, such as ``key.pem``."""
    return "tls.key" if "key" in key.lower() else "ca.crt" if key.lower().startswith("ca") else "tls.crt"


def _certificates_in(bundle: Any) -> str:
    """Decode a ``caBundle``. A placeholder gives an empty text."""
    try:
        text = base64.b64decode(str(bundle), validate=True).decode()
    except ValueError:
        return ""
    return f"{text.strip()}\n" if "BEGIN CERTIFICATE" in text else ""


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
