"""Issues the credentials that a history may revoke, and tries them from outside."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final

import aiohttp

from chaos.cluster.undo import FaultError
from chaos.owner.rules import BINDING, CERTIFICATE, JOIN_TOKEN, POD_TOKEN
from chaos.owner.site import Site
from chaos.owner.steps import REPLICAS
from controlplane.base import identity
from controlplane.machine.settings import MachineSettings, pki_of

__all__ = ["Credentials"]

_NAMESPACE: Final = "/api/v1/namespaces/default"
_BINDINGS: Final = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"
_WHO_AM_I: Final = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
_TIMEOUT: Final = aiohttp.ClientTimeout(total=30)


class Credentials:
    """A certificate of ``user``, a join token and a service account's token, all from the machine ``issuer``. The
    methods raise FaultError."""

    def __init__(self, site: Site, issuer: str, user: str) -> None:
        self._site, self._issuer, self.user = site, issuer, user
        self._pki = pki_of(site.disk(issuer))
        self._as_user = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.join_token = self._pod_token = ""

    async def issue(self, role: str, snapshot: str) -> None:
        """Issue the credentials, and save a snapshot with them and with a role binding that is then deleted."""
        site, files = self._site, self._pki.files(identity.user(self.user, ()))
        await site.qd(self._issuer, "certs", "issue", "user", self.user)
        self._as_user.load_cert_chain(files.cert, files.key)
        self.join_token = (await site.qd(self._issuer, "token", "create", role)).split()[4]
        answer = await self._as_admin("POST", f"{_NAMESPACE}/serviceaccounts/default/token", {"spec": {}})
        self._pod_token = answer["status"]["token"]
        name = f"{BINDING}-{self.user}"
        grant = {"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": name}]}
        await self._as_admin("POST", _BINDINGS, {"metadata": {"name": name}, **grant})
        await site.qd(self._issuer, "snapshot", "save", snapshot)
        await self._as_admin("DELETE", f"{_BINDINGS}/{name}", {})
        if refused := {CERTIFICATE, JOIN_TOKEN, POD_TOKEN} - await self.accepted():
            raise FaultError(f"new credentials do not work: {', '.join(sorted(refused))}")

    async def accepted(self, replicas: Sequence[str] = REPLICAS) -> set[str]:
        """Return the credentials that one of the replicas accepts. The join token counts if it is listed as valid."""
        is_listed = self.join_token.partition(".")[0] in await self._site.qd(self._issuer, "token", "list")
        found = {JOIN_TOKEN} if is_listed else set()
        bearer = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), {"Authorization": f"Bearer {self._pod_token}"}
        for credential, (tls, headers) in {CERTIFICATE: (self._as_user, {}), POD_TOKEN: bearer}.items():
            for name in replicas:
                status, answer = await self._request(name, "POST", _WHO_AM_I, tls, headers=headers, json={})
                if status == HTTPStatus.CREATED and answer["status"]["userInfo"]["username"] != "system:anonymous":
                    found.add(credential)
        return found

    async def _as_admin(self, method: str, path: str, body: dict[str, Any]) -> Any:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_cert_chain(self._pki.admin.cert, self._pki.admin.key)
        status, answer = await self._request(self._issuer, method, path, tls, json=body)
        if status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            raise FaultError(f"{method} {path} on {self._issuer}: {answer}")
        return answer

    async def _request(self, name: str, method: str, path: str, tls: ssl.SSLContext, **options: Any) -> tuple[int, Any]:
        """Return the status and the body. The status is 0 if the connection fails, as with a refused certificate."""
        tls.load_verify_locations(self._pki.ca)
        url = f"https://{MachineSettings(name, self._site.machines.hosts.address(name)).client}{path}"
        try:
            async with aiohttp.request(method, url, ssl=tls, timeout=_TIMEOUT, **options) as answer:
                return answer.status, await answer.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            return 0, repr(error)
