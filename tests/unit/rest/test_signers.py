"""A user who acts for a signer of certificates needs a permission for that signer."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.api.signing_support import SIGNING_SPEC
from tests.unit.rest.access_support import (
    Site,
    site,  # noqa: F401 - a fixture
)
from tests.unit.rest.certificate_kinds_support import (
    ANCHOR,
    BUNDLES,
    GROUP,
    REQUESTS,
    bundle,
    encoded,
    outcome,
    request,
)

SIGNING = f"/apis/{GROUP}/certificatesigningrequests"
CSR = {"metadata": {"name": "r"}, "spec": SIGNING_SPEC}
WRITES = {
    "a bundle": ("attest", BUNDLES, bundle("example.com:s:1", signerName="example.com/s"), "", {}),
    "a pod's certificate": ("sign", REQUESTS, request(), "status", outcome("Denied")),
    "an approval": ("approve", SIGNING, CSR, "approval", outcome("Approved")),
    "a certificate": ("sign", SIGNING, CSR, "status", {"certificate": encoded(ANCHOR)}),
}


@pytest.mark.parametrize("signer", ["example.com/s", "example.com/*"])
@pytest.mark.parametrize("write", WRITES)
async def test_a_write_for_a_signer_needs_its_verb(site: Site, write: str, signer: str) -> None:  # noqa: F811
    verb, path, body, part, status = WRITES[write]
    group = {"apiGroups": ["certificates.k8s.io"]}
    resource = path.rpartition("/")[2]
    await site.gate.let({**group, "verbs": ["*"], "resources": [resource, f"{resource}/{part or 'status'}"]})
    await site.gate.let({**group, "verbs": [verb], "resources": ["signers"], "resourceNames": ["a.org/*"]}, name="a")
    sent: tuple[str, str, Any] = ("POST", path, body)
    if part:
        sent = ("PUT", f"{path}/r/{part}", {**(await site.ask("alice", *sent))[1], "status": status})
    code, refused = await site.ask("alice", *sent)
    assert (code, f"not permitted to {verb}" in refused["message"]) == (403, True)
    await site.gate.let({**group, "verbs": [verb], "resources": ["signers"], "resourceNames": [signer]}, name="b")
    assert (await site.ask("alice", *sent))[0] in (200, 201)
