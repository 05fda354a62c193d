"""Trust bundles and certificates in pods."""

import base64
import subprocess

import pytest

from tests.conformance.api_operations_support import operations
from tests.conformance.support import pod, unique

KINDS = "[sig-auth] ClusterTrustBundle "


def authority(folder):
    """Return a new CA certificate as PEM."""
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            "key",
            "-out",
            "ca",
            "-subj",
            f"/CN={unique('ca')}",
            "-days",
            "2",
        ],
        cwd=folder,
        check=True,
        capture_output=True,
    )
    return (folder / "ca").read_text().strip()


@pytest.fixture
def bundles(api, tmp_path):
    """The name of a signer, and four bundles by name. The first has no signer, and the next two are ``alive``."""
    signer = f"conf.example/{unique('signer')}"
    made = {
        unique("conf"): {},
        **{
            f"{signer.replace('/', ':')}:{n}": {"labels": {"alive": alive}}
            for n, alive in enumerate(("yes", "yes", "no"))
        },
    }
    certificates = {}
    for name, meta in made.items():
        spec = {"trustBundle": authority(tmp_path), **({"signerName": signer} if ":" in name else {})}
        api.ok(
            "POST",
            "/apis/certificates.k8s.io/v1/clustertrustbundles",
            {"metadata": {"name": name, **meta}, "spec": spec},
        )
        certificates[name] = spec["trustBundle"]
    yield signer, certificates
    for name in made:
        api.request("DELETE", f"/apis/certificates.k8s.io/v1/clustertrustbundles/{name}")


def mounting(*sources, command="cat /trust*/*"):
    """A pod with a volume for each source."""
    return {
        "command": command,
        "volumes": [
            {"name": f"v{i}", "projected": {"sources": [{"clusterTrustBundle": {"path": f"ca{i}.pem", **s}}]}}
            for i, s in enumerate(sources)
        ],
        "container": {"volumeMounts": [{"name": f"v{i}", "mountPath": f"/trust{i}"} for i in range(len(sources))]},
    }


def shown(api, ns, *sources):
    """The certificates that a pod sees."""
    phase, log = api.run(ns, unique("pod"), **mounting(*sources))
    assert phase == "Succeeded", log
    return {
        f"{part.strip()}\n-----END CERTIFICATE-----" for part in log.split("-----END CERTIFICATE-----") if part.strip()
    }


def test_one(api, ns, bundles):
    """[sig-auth] ClusterTrustBundle should be able to mount a single ClusterTrustBundle by name"""
    name, text = next(iter(bundles[1].items()))
    assert shown(api, ns, {"name": name}) == {text}
    assert shown(api, ns, {"name": "absent", "optional": True}) == set()


def test_several(api, ns, bundles):
    """[sig-auth] ClusterTrustBundle should be able to specify multiple CTB volumes"""
    signer, (free, _, _, dead) = bundles[0], list(bundles[1])
    assert shown(
        api, ns, {"name": free}, {"signerName": signer, "labelSelector": {"matchLabels": {"alive": "no"}}}
    ) == {bundles[1][free], bundles[1][dead]}


def test_many(api, ns, tmp_path):
    """[sig-auth] ClusterTrustBundle should be able to mount a big number (>100) of CTBs"""
    stem, wanted, path = unique("conf-many"), set(), "/apis/certificates.k8s.io/v1/clustertrustbundles"
    try:
        for i in range(110):
            text = authority(tmp_path)
            api.ok(
                "POST",
                path,
                {"metadata": {"name": f"{stem}-{i}", "labels": {"many": stem}}, "spec": {"trustBundle": text}},
            )
            wanted.add(text)
        assert shown(api, ns, *({"name": f"{stem}-{i}"} for i in range(110))) == wanted
    finally:
        api.request("DELETE", f"{path}?labelSelector=many%3D{stem}")


BY_LABEL = "should be capable to mount multiple trust bundles by signer+labels "


@pytest.mark.parametrize(
    ("selector", "found"),
    [
        pytest.param(
            {"labelSelector": {}}, 3, id=f"{KINDS}{BY_LABEL}can combine all signer CTBs with an empty label selector"
        ),
        pytest.param(
            {"labelSelector": {"matchLabels": {"alive": "yes"}}},
            2,
            id=f"{KINDS}{BY_LABEL}can combine multiple CTBs with signer name and label selector",
        ),
        pytest.param(
            {"labelSelector": {"matchLabels": {"alive": "never"}}, "optional": True},
            0,
            id=f"{KINDS}{BY_LABEL}should start if only signer name and explicit label selector matches nothing + "
            "optional=true",
        ),
        pytest.param(
            {"optional": True},
            0,
            id=f"{KINDS}{BY_LABEL}should start if only signer name and nil label selector + optional=true",
        ),
    ],
)
def test_by_signer(api, ns, bundles, selector, found):
    signer, certificates = bundles
    assert shown(api, ns, {"signerName": signer, **selector}) == set(list(certificates.values())[1 : 1 + found])


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(
            {"signerName": "", "labelSelector": {"matchLabels": {"alive": "never"}}},
            id=f"{KINDS}should prevent a pod from starting if: sets optional=false and no trust bundle matches query",
        ),
        pytest.param(
            {"name": "absent"},
            id=f"{KINDS}should prevent a pod from starting if: sets optional=false and the configured CTB "
            "does not exist",
        ),
    ],
)
def test_missing(api, ns, bundles, source):
    source = source | {"optional": False} | ({"signerName": bundles[0]} if "signerName" in source else {})
    api.apply(pod("one", restartPolicy="Never", **mounting(source)), ns=ns)
    api.wait(
        lambda: "FailedMount" in [e["reason"] for e in api.get("events", ns=ns)["items"]], 60, "an event tells why"
    )
    assert api.get("pod", "one", ns)["status"]["phase"] == "Pending"


def asking(seconds):
    """Return a pod that requests a certificate with this lifetime."""
    source = {
        "podCertificate": {
            "signerName": "conf.example/tried",
            "keyType": "ECDSAP256",
            "credentialBundlePath": "all.pem",
            "maxExpirationSeconds": seconds,
        }
    }
    return pod(
        unique("pod"),
        "true",
        volumes=[{"name": "v", "projected": {"sources": [source]}}],
        container={"volumeMounts": [{"name": "v", "mountPath": "/certificate"}]},
    )


def refused(api, ns, seconds, good):
    path = f"/api/v1/namespaces/{ns}/pods?dryRun=All"
    api.ok("POST", path, asking(good))
    status, answer = api.request("POST", path, asking(seconds))
    assert status == 422, answer
    assert "maxExpirationSeconds" in answer["message"], answer


PROJECTED = "[sig-auth] Projected PodCertificate "


@pytest.mark.parametrize(
    ("seconds", "good"),
    [
        pytest.param(
            91 * 86400 + 1,
            91 * 86400,
            id=f"{PROJECTED}MaxExpirationSeconds validations should reject pod creation when "
            "MaxExpirationSeconds exceeds maximum (91d)",
        ),
        pytest.param(
            3599,
            3600,
            id=f"{PROJECTED}MaxExpirationSeconds validations should reject pod creation when "
            "MaxExpirationSeconds is less than minimum (1h)",
        ),
    ],
)
def test_expiration(api, ns, seconds, good):
    refused(api, ns, seconds, good)


def test_requests(api, ns, tmp_path):
    """[sig-auth] PodCertificateRequest API should support PodCertificateRequest API operations"""
    subprocess.run(
        [
            "openssl",
            "req",
            "-new",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            tmp_path / "key",
            "-outform",
            "DER",
            "-out",
            tmp_path / "csr",
            "-subj",
            "/",
        ],
        check=True,
        capture_output=True,
    )
    uid = "12345678-1234-1234-1234-12345678901{}".format
    spec = {
        "signerName": "conf.example/tried",
        "podName": "absent",
        "podUID": uid(0),
        "serviceAccountName": "default",
        "serviceAccountUID": uid(1),
        "nodeName": "absent",
        "nodeUID": uid(2),
        "maxExpirationSeconds": 86400,
        "stubPKCS10Request": base64.b64encode((tmp_path / "csr").read_bytes()).decode(),
    }
    operations(
        api,
        "certificates.k8s.io",
        "v1",
        "podcertificaterequests",
        "PodCertificateRequest",
        spec,
        ns=ns,
        subresources=["status"],
        condition="Denied",
    )
