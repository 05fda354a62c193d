"""ClusterTrustBundles and requests for certificates follow the rules of Kubernetes."""

from __future__ import annotations

from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.unit.api.signing_support import SIGNING_SPEC
from tests.unit.rest.certificate_kinds_support import (
    ANCHOR,
    BUNDLES,
    GROUP,
    OTHER_KEY,
    REQUESTS,
    START,
    bundle,
    certificate,
    encoded,
    key_request,
    outcome,
    request,
)
from tests.unit.rest.server_support import Site


@pytest.fixture
async def site():
    async with Site() as site:
        site.cluster.clock.advance(START.timestamp() - site.cluster.clock.wall_ms() / 1000)
        yield site


def issued(**changes: Any) -> dict[str, Any]:
    times = {"notBefore": "00", "beginRefreshAt": "01", "notAfter": "02"}
    status = {name: f"2030-01-01T{hour}:00:00Z" for name, hour in times.items()}
    return {**outcome("Issued"), "certificateChain": certificate(ca=False) + ANCHOR, **status, **changes}


async def test_bundles_are_selected_by_their_signer_which_never_changes(site):
    assert (await site.ask("POST", BUNDLES, bundle(trustBundle=f"a comment\n{ANCHOR}{certificate(OTHER_KEY)}")))[
        0
    ] == 201
    _, made = await site.ask("POST", BUNDLES, bundle("example.com:s:1", signerName="example.com/s"))
    _, found = await site.ask("GET", f"{BUNDLES}?fieldSelector=spec.signerName=example.com/s")
    assert [one["metadata"]["name"] for one in found["items"]] == ["example.com:s:1"]
    made["spec"]["signerName"] = "example.com/t"
    status, refused = await site.ask("PUT", f"{BUNDLES}/example.com:s:1", made)
    assert (status, "field is immutable" in refused["message"]) == (422, True)


INVALID_BUNDLES = {
    'must not have ":"': bundle("a:b"),
    "must be named with prefix example.com:s:": bundle(signerName="example.com/s"),
    "RFC 1123 subdomain": bundle("example.com:s:UPPER", signerName="example.com/s"),
    "at least two segments": bundle("example:s:a", signerName="example/s"),
    "at least one trust anchor": bundle(trustBundle="nothing"),
    "duplicate trust anchor (indices [0 1])": bundle(trustBundle=ANCHOR * 2),
    "entry 1 does not have the CA bit set": bundle(trustBundle=ANCHOR + certificate(ca=False)),
    "bad block type: PRIVATE KEY": bundle(trustBundle=ANCHOR.replace("CERTIFICATE", "PRIVATE KEY")),
    "has PEM block headers": bundle(trustBundle=ANCHOR.replace("-\n", "-\nName: value\n\n", 1)),
    "does not parse as X.509": bundle(trustBundle=ANCHOR.replace("MII", "AAA", 1)),
}


@pytest.mark.parametrize("error", INVALID_BUNDLES)
async def test_an_invalid_bundle_is_refused(site, error):
    status, refused = await site.ask("POST", BUNDLES, INVALID_BUNDLES[error])
    assert status == 422
    assert error in refused["message"]


INVALID_REQUESTS = {
    "must be a valid PKCS#10 CSR": request(b"no request"),
    "stubPKCS10Request must be set": request(b""),
    "invalid signature": request(bytes(byte ^ (at == 0) for at, byte in enumerate(key_request()[::-1]))[::-1]),
    "must use curve P256": request(key_request(ec.derive_private_key(1, ec.SECP256K1()))),
    "spec.podUID: Invalid": request(podUID=""),
    "spec.nodeName: Invalid": request(nodeName=None),
    "[3600, 7862400]": request(maxExpirationSeconds=3599),
    "[3600, 86400]": request(signerName="kubernetes.io/s", maxExpirationSeconds=86401),
    "domain-prefixed": request(unverifiedUserAnnotations={"plain": "x"}),
}


@pytest.mark.parametrize("error", INVALID_REQUESTS)
async def test_an_invalid_request_is_refused(site, error):
    status, refused = await site.ask("POST", REQUESTS, INVALID_REQUESTS[error])
    assert status == 422
    assert error in refused["message"]


@pytest.mark.parametrize("answer", [issued(), outcome("Denied"), outcome("Failed")])
async def test_a_request_is_answered_once_and_its_spec_never_changes(site, answer):
    _, made = await site.ask("POST", REQUESTS, request())
    assert made["spec"]["maxExpirationSeconds"] == 86400
    assert (await site.ask("PUT", f"{REQUESTS}/r", {**made, "spec": {**made["spec"], "podUID": "b"}}))[0] == 422
    status, answered = await site.ask("PUT", f"{REQUESTS}/r/status", {**made, "status": answer})
    assert status == 200, answered
    assert (await site.ask("PUT", f"{REQUESTS}/r/status", answered))[0] == 200
    assert (await site.ask("PUT", f"{REQUESTS}/r/status", {**answered, "status": {}}))[0] == 422
    answered["metadata"]["labels"] = {"a": "b"}
    assert (await site.ask("PUT", f"{REQUESTS}/r", answered))[0] == 200


INVALID_ANSWERS = {
    "at most one condition": outcome("Denied", "Failed"),
    'Unsupported value: "Approved"': outcome("Approved"),
    "lastTransitionTime: Required": {
        "conditions": [{**outcome("Denied")["conditions"][0], "lastTransitionTime": None}]
    },
    "must be empty unless": issued(**outcome("Denied")),
    "at least one certificate": issued(certificateChain=""),
    "not issued to the requested public key": issued(certificateChain=certificate(OTHER_KEY)),
    "lifetime must be": issued(certificateChain=certificate(hours=25)),
    "status.notAfter: Invalid": issued(notAfter="2030-01-01T03:00:00Z"),
    "status.notBefore: Required": issued(notBefore=None),
    "at least 10 minutes": issued(beginRefreshAt="2030-01-01T01:55:00Z"),
}


@pytest.mark.parametrize("error", INVALID_ANSWERS)
async def test_an_invalid_answer_is_refused(site, error):
    _, made = await site.ask("POST", REQUESTS, request())
    status, refused = await site.ask("PUT", f"{REQUESTS}/r/status", {**made, "status": INVALID_ANSWERS[error]})
    assert status == 422
    assert error in refused["message"]


@pytest.mark.parametrize(("late_s", "code"), [(0, 200), (200, 200), (301, 422)])
async def test_a_certificate_must_begin_about_when_it_is_issued(site, late_s, code):
    _, made = await site.ask("POST", REQUESTS, request())
    site.cluster.clock.advance(late_s)
    assert (await site.ask("PUT", f"{REQUESTS}/r/status", {**made, "status": issued()}))[0] == code
    site.cluster.clock.advance(3_600)
    labelled = {"metadata": {"labels": {"a": "b"}}}
    assert (await site.ask("PATCH", f"{REQUESTS}/r", labelled, "application/merge-patch+json"))[0] == 200


SIGNING = f"/apis/{GROUP}/certificatesigningrequests"


async def write_status(site: Site, subresource: str, status: dict[str, Any]) -> tuple[int, Any]:
    return await site.ask("PUT", f"{SIGNING}/r/{subresource}", {"metadata": {"name": "r"}, "status": status})


@pytest.fixture
async def requested(site):
    assert (await site.ask("POST", SIGNING, {"metadata": {"name": "r"}, "spec": SIGNING_SPEC}))[0] == 201
    return site


async def test_only_the_approval_decides_and_only_the_status_issues(requested):
    status = {**outcome("Approved"), "certificate": encoded(ANCHOR)}
    assert (await write_status(requested, "status", outcome("Approved")))[1]["status"] == {}
    assert (await write_status(requested, "approval", status))[1]["status"].keys() == {"conditions"}
    _, issued = await write_status(requested, "status", {"certificate": encoded(ANCHOR)})
    assert [one["type"] for one in issued["status"]["conditions"]] == ["Approved"]


@pytest.mark.parametrize(
    ("subresource", "status", "error"),
    [
        ("approval", outcome("Denied"), 'may not remove a condition of type "Approved"'),
        ("approval", outcome("Approved", "Denied"), "mutually exclusive"),
        ("status", {"certificate": encoded(certificate(OTHER_KEY))}, "may not modify existing certificate"),
    ],
    ids=["denial", "both", "certificate"],
)
async def test_the_answer_to_a_signing_request_is_final(requested, subresource, status, error):
    assert (await write_status(requested, "approval", outcome("Approved")))[0] == 200
    assert (await write_status(requested, "status", {"certificate": encoded(ANCHOR)}))[0] == 200
    code, refused = await write_status(requested, subresource, status)
    assert (code, error in refused["message"]) == (422, True)
