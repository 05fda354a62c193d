"""Issues the credentials that a history may revoke, and tries them from outside."""

from __future__ import annotations

import json
import ssl
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import aiohttp

from chaos.cluster.undo import FaultError
from chaos.owner.rules import BINDING, CERTIFICATE, JOIN_TOKEN, MACHINE_CERTIFICATE, POD_TOKEN
from chaos.owner.site import Site
from chaos.owner.steps import REPLICAS, SPARE
from controlplane.base.security import identity
from controlplane.qd.machine.newcomer import JoinIntent
from controlplane.qd.machine.settings import PORT, MachineSettings, pki_of
from controlplane.transport.tls import TlsFiles

__all__ = ["Credentials"]

_NAMESPACE: Final = "/api/v1/namespaces/default"
_BINDINGS: Final = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"
_WHO_AM_I: Final = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
_JOIN: Final = "/v1/join"
_CLEAR: Final = (0, HTTPStatus.CREATED, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_TIMEOUT: Final = aiohttp.ClientTimeout(total=30)


class Credentials:
    """The certificates of ``user`` and of the machine ``victim``, a join token for that machine, and a service
    account's token. The machine ``issuer`` must stay in the cluster. The methods raise FaultError."""

    def __init__(self, site: Site, issuer: str, user: str, victim: str) -> None:
        self._site, self._issuer, self.user, self._victim = site, issuer, user, victim
        self._pki, self._binding = pki_of(site.disk(issuer)), f"{BINDING}-{user}"
        self._certificates = {MACHINE_CERTIFICATE: _context(pki_of(site.disk(victim)).files(identity.node(victim)))}
        self.join_token = self._pod_token = ""

    async def issue(self, role: str, snapshot: str) -> None:
        """Issue the credentials, and save a snapshot with them and with a role binding that is then deleted."""
        site, name = self._site, self._binding
        await site.qd(self._issuer, "certs", "issue", "user", self.user)
        self._certificates[CERTIFICATE] = _context(self._pki.files(identity.user(self.user, ())))
        self.join_token = (await site.qd(self._issuer, "token", "create", role)).split()[4]
        answer = await self._as_admin("POST", f"{_NAMESPACE}/serviceaccounts/default/token", {"spec": {}})
        self._pod_token = answer["status"]["token"]
        grant = {"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": name}]}
        await self._as_admin("POST", _BINDINGS, {"metadata": {"name": name}, **grant})
        await site.qd(self._issuer, "snapshot", "save", snapshot)
        await self._as_admin("DELETE", f"{_BINDINGS}/{name}", {})
        if refused := {*self._certificates, JOIN_TOKEN, POD_TOKEN} - await self.accepted(self._issuer):
            raise FaultError(f"new credentials do not work: {', '.join(sorted(refused))}")

    async def has_binding(self) -> bool | None:
        """Whether the deleted role binding exists. None: the cluster does not say."""
        status, _ = await self._request(self._issuer, "GET", f"{_BINDINGS}/{self._binding}", _context(self._pki.admin))
        return status == HTTPStatus.OK if status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND) else None

    async def accepted(self, replica: str) -> set[str]:
        """Return the credentials that a replica accepts. Ask until it accepts the administrator before and after them,
        and gives a clear answer for each one."""
        who_am_i = partial(self._request, replica, "POST", _WHO_AM_I, json={})
        # The request asks for a role that the token lacks. So nobody joins, but the refusal shows a valid token.
        machine = {"name": SPARE, "address": self._site.machines.hosts.address(SPARE), "port": PORT, "node": True}
        machine["replica"] = self._victim not in REPLICAS
        join = {**machine, "token": self.join_token, "word": SPARE, "intent": JoinIntent.NEW}
        async for _ in self._site.attempts():
            before, _ = await who_am_i(_context(self._pki.admin))
            answers = {name: await who_am_i(tls) for name, tls in self._certificates.items()}
            answers[POD_TOKEN] = await who_am_i(_context(), headers={"Authorization": f"Bearer {self._pod_token}"})
            joined, refusal = await self._request(replica, "POST", _JOIN, _context(), json=join)
            after, _ = await who_am_i(_context(self._pki.admin))
            is_clear = joined == HTTPStatus.FORBIDDEN and all(status in _CLEAR for status, _ in answers.values())
            if is_clear and before == after == HTTPStatus.CREATED:
                users = {name: body for name, (status, body) in answers.items() if status == HTTPStatus.CREATED}
                found = {name for name, body in users.items() if "system:anonymous" not in body}
                return found | ({JOIN_TOKEN} if "the token allows" in refusal else set())
        raise FaultError(f"{replica} gives no clear answers about credentials: {after}, {refusal}, {answers}")

    async def _as_admin(self, method: str, path: str, body: dict[str, Any]) -> Any:
        status, answer = await self._request(self._issuer, method, path, _context(self._pki.admin), json=body)
        if status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            raise FaultError(f"{method} {path} on {self._issuer}: {answer}")
        return json.loads(answer)

    async def _request(self, name: str, method: str, path: str, tls: ssl.SSLContext, **options: Any) -> tuple[int, str]:
        """Return the status and the body. The status is 0 if the connection ends, as with a refused certificate."""
        tls.load_verify_locations(self._pki.ca)
        machine = MachineSettings(name, self._site.machines.hosts.address(name))
        url = f"https://{machine.entrance if path == _JOIN else machine.client}{path}"
        try:
            async with aiohttp.request(method, url, ssl=tls, timeout=_TIMEOUT, **options) as answer:
                return answer.status, await answer.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            return HTTPStatus.GATEWAY_TIMEOUT if isinstance(error, TimeoutError) else 0, repr(error)


def _context(files: TlsFiles | None = None) -> ssl.SSLContext:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if files is not None:
        with suppress(ssl.SSLError):  # a rotation is replacing the pair, so the request is refused, and repeated
            tls.load_cert_chain(files.cert, files.key)
    return tls
