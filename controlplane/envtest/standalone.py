"""What envtest prepares before it starts a control plane, for callers without envtest: certificates and flags."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import ADMINS, member, user
from controlplane.base.security.pki import Authority, KeyPair
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.local.ports import free_port

__all__ = ["Preparation"]

_HOST: Final = "127.0.0.1"
_NAME: Final = "envtest"
#: Flags that would make the kubeconfig wrong, or that would have no effect.
_FIXED: Final = ("secure-port", "cert-dir", "client-ca-file", "tls-cert-file", "tls-private-key-file", "etcd-servers")
_ALL_ADDRESSES: Final = "0.0.0.0"


class Preparation:
    """Writes the server's certificates into ``folder``, and chooses a port.

    Attributes:
        url: where the API will be.
        flags: those that envtest gives to kube-apiserver, except the ones for etcd and for the keys of tokens.
        authority: signs the certificates of the server and its users.
    """

    def __init__(self, folder: Path, *, now_ms: int, port: int = 0) -> None:
        self._now_ms = now_ms
        self.authority = Authority.create("envtest-ca", now_ms=now_ms)
        trusted = self.authority.pair.certificate
        serving = self.authority.issue(member(_NAME), names=("localhost", _HOST), now_ms=now_ms)
        KeyPair(serving.certificate + trusted, serving.key).save(folder / "apiserver.crt", folder / "apiserver.key")
        (folder / "client-ca.crt").write_bytes(trusted)
        port = port or free_port()
        self.url = f"https://{_HOST}:{port}"
        self.flags = [
            f"--bind-address={_HOST}",
            f"--secure-port={port}",
            f"--cert-dir={folder}",
            f"--client-ca-file={folder / 'client-ca.crt'}",
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=ServiceAccount",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--allow-privileged=true",
            f"--service-account-issuer={self.url}/",
        ]

    def with_flags(self, words: list[str]) -> list[str]:
        """Return the flags, with those of ``words`` in the place of the ones that have the same names.

        Raises:
            ConfigError: a flag would change the address, the certificates or the store.
        """
        given = dict(map(_name_and_value, words))
        for name in sorted(given.keys() & _FIXED):
            raise ConfigError(f"--{name} cannot be set: this command chooses certificates, store and port (see --port)")
        if (host := given.get("bind-address", _HOST)) not in (_HOST, _ALL_ADDRESSES):
            raise ConfigError(f"--bind-address={host}: want {_HOST}, which the kubeconfig names, or {_ALL_ADDRESSES}")
        return [*(flag for flag in self.flags if _name_and_value(flag)[0] not in given), *words]

    def kubeconfig(self) -> str:
        """Return a kubeconfig of a new administrator, which needs no other file."""
        admin = self.authority.issue(user("admin", (ADMINS,)), now_ms=self._now_ms)
        cluster = {"server": self.url, "certificate-authority-data": _text(self.authority.pair.certificate)}
        credentials = {"client-certificate-data": _text(admin.certificate), "client-key-data": _text(admin.key)}
        return dump_yaml(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "clusters": [{"name": _NAME, "cluster": cluster}],
                "users": [{"name": _NAME, "user": credentials}],
                "contexts": [{"name": _NAME, "context": {"cluster": _NAME, "user": _NAME}}],
                "current-context": _NAME,
            }
        )


def _name_and_value(flag: str) -> tuple[str, str]:
    name, _, value = flag.lstrip("-").partition("=")
    return name.replace("_", "-"), value


def _text(pem: bytes) -> str:
    return base64.b64encode(pem).decode()
