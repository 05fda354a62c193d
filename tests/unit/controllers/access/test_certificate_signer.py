"""Approved requests for client certificates are signed, but only for ordinary users."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import user
from controlplane.base.security.pki import Authority, read_certificate
from controlplane.controllers.access.certificate_signer import CLIENT_SIGNER, REQUESTS, CertificateSigner
from controlplane.kube.encoding.unstructured import fields_of
from tests.unit.controllers import real_api_support
from tests.unit.controllers.real_api_support import Replica, replica
from tests.unit.rest.certificate_kinds_support import KEY


class SigningReplica:
    """A replica that runs only the signer."""

    r: Replica
    authority: Authority
    has_key = True

    def load(self) -> Authority:
        if not self.has_key:
            raise ConfigError("cannot read ca.key")
        return self.authority

    async def ask(self, subject: str = "CN=mary,O=crew", decision: str = "Approved", **spec: Any) -> dict[str, Any]:
        """Create a request that also asks to be an authority, decide on it, and return its status."""
        builder = x509.CertificateSigningRequestBuilder(x509.Name.from_rfc4514_string(subject))
        made = builder.add_extension(x509.BasicConstraints(True, None), critical=True).sign(KEY, hashes.SHA256())
        request = base64.b64encode(made.public_bytes(Encoding.PEM)).decode()
        spec = {"signerName": CLIENT_SIGNER, "usages": ["client auth"], "request": request, **spec}
        head = {"apiVersion": REQUESTS.api_version, "kind": REQUESTS.kind, "metadata": {"name": "r"}}
        await self.r.client.apply({**head, "spec": spec})
        patch = {"status": {"conditions": [{"type": decision, "status": "True"}]}}
        await self.r.client.patch(
            REQUESTS.as_type, "r", patch, subresource="status" if decision == "Failed" else "approval"
        )
        return await self.status()

    async def status(self) -> dict[str, Any]:
        await self.r.live(0.3)
        return dict(fields_of(await self.r.client.get(REQUESTS.as_type, "r"))["status"])


@pytest.fixture
async def signing(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SigningReplica]:
    made = SigningReplica()
    monkeypatch.setattr(real_api_support, "all_controllers", lambda: [partial(CertificateSigner, authority=made.load)])
    async with replica() as made.r:
        made.authority = Authority.create("ca", now_ms=made.r.clock.wall_ms())
        yield made


async def test_an_approved_request_gets_a_certificate_for_its_user_and_key(signing: SigningReplica) -> None:
    pem = base64.b64decode((await signing.ask(expirationSeconds=3600))["certificate"])
    certificate = read_certificate(pem)
    assert signing.authority.issued(pem)
    assert (certificate.identity, certificate.is_authority) == (user("mary", ["crew"]), False)
    assert certificate.not_after_s - certificate.not_before_s == 3600 + 300  # it starts five minutes early
    assert x509.load_pem_x509_certificate(pem).public_key() == KEY.public_key()


@pytest.mark.parametrize("change", [{"decision": "Denied"}, {"decision": "Other"}, {"signerName": "example.com/s"}])
async def test_other_requests_are_left_alone(signing: SigningReplica, change: dict[str, Any]) -> None:
    status = await signing.ask(**change)
    assert (list(status), len(status["conditions"])) == (["conditions"], 1)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"subject": "CN=system:member:r9,O=system:members"}, "qd certs issue"),
        ({"subject": "CN=system:node:n,O=system:nodes"}, "qd certs issue"),
        ({"subject": "CN=system:node:n,O=system:nodes,O=system:members"}, "qd certs issue"),
        ({"subject": "O=crew"}, "0 common names"),
        ({"usages": ["client auth", "server auth"]}, "usages"),
    ],
)
async def test_a_request_that_the_signer_refuses_fails(signing, change, error):
    status = await signing.ask(**change)
    assert "certificate" not in status
    assert (status["conditions"][-1]["type"], error in status["conditions"][-1]["message"]) == ("Failed", True)


@pytest.mark.parametrize(("waited_s", "is_issued"), [(60, True), (24 * 3600 + 60, False)])
async def test_a_request_waits_for_the_key_for_at_most_a_day(signing, waited_s, is_issued):
    signing.has_key = False
    assert list(await signing.ask()) == ["conditions"]
    signing.has_key = True
    signing.r.clock.advance(waited_s)
    status = await signing.status()
    assert ("certificate" in status, status["conditions"][-1]["type"] != "Failed") == (is_issued, is_issued)
