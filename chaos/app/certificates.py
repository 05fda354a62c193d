"""Stands in for cert-manager, so that pods which mount the Secret of a Certificate can start."""

from __future__ import annotations

import base64
import copy
from dataclasses import replace

from chaos.app.manifests import CERT_MANAGER, Application, items, key_of, name_of, namespace_of
from controlplane.base.security.identity import node
from controlplane.base.security.pki import Authority
from controlplane.kube.encoding.values import at

__all__ = ["with_certificates"]


def with_certificates(application: Application, now_ms: int) -> Application:
    """Add a Secret for each Certificate that is not applied. One new authority signs them all, so that the pods trust
    each other, and nothing else trusts them. Raises ConfigError for an invalid name."""
    application, authority = copy.deepcopy(application), Authority.create("qd chaos app", now_ms=now_ms)
    taken = set(map(key_of, application.of_kind("Secret")))
    for one in application.of_custom_kind(CERT_MANAGER, "Certificate"):
        name = str(at(one, "spec", "secretName") or name_of(one))
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": namespace_of(one)}}
        if one not in application.undefined or key_of(secret) in taken:
            continue
        hosts = [str(host) for field in ("dnsNames", "ipAddresses") for host in items(one, "spec", field)]
        pair = authority.issue(node("application"), names=hosts or ["localhost"], now_ms=now_ms)
        files = {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": authority.pair.certificate}
        secret |= {"type": "kubernetes.io/tls", "stringData": {file: data.decode() for file, data in files.items()}}
        note = f"the Secret {name} got a self-signed certificate, because cert-manager is not installed"
        objects = ((f"Certificate {name_of(one)}", secret), *application.objects)
        application = replace(application, objects=objects, notes=(*application.notes, note))
        _inject(application, f"{namespace_of(one)}/{name_of(one)}", authority.pair.certificate)
    return application


def _inject(application: Application, certificate: str, authority: bytes) -> None:
    """Give the authority to the webhooks that ask for that of this Certificate."""
    for _, one in application.objects:
        if at(one, "metadata", "annotations", "cert-manager.io/inject-ca-from") == certificate:
            for webhook in (*items(one, "webhooks"), at(one, "spec", "conversion", "webhook")):
                if isinstance(client := at(webhook, "clientConfig"), dict):
                    client["caBundle"] = base64.b64encode(authority).decode()
