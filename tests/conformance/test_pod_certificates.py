"""Nodes request certificates for pods, and give the pods what a signer has issued."""

import base64
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.conformance.pods import logs, named, place, reach, ready
from tests.conformance.support import pod

API = "/apis/certificates.k8s.io/v1"
PROJECTED = "[sig-auth] Projected PodCertificate"
#: The user annotation that replaces the path of the certificate's SPIFFE URI.
PATH = "conf.example/spiffe-path"
CONTEXT = """import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_%s)
context.load_cert_chain("/pki/all.pem")
context.load_verify_locations("/pki/ca.pem")
context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
def peer(link): return link.getpeercert()["subjectAltName"][0][1]
"""
#: Answers each client with the client's URI.
SERVER = (
    CONTEXT % "SERVER"
    + """listener = socket.create_server(("", 8443))
while True:
    try:
        with context.wrap_socket(listener.accept()[0], server_side=True) as link: link.sendall(peer(link).encode())
    except OSError as error: print(error)
"""
)
#: Prints the server's URI and its answer.
CLIENT = (
    CONTEXT % "CLIENT"
    + """link = context.wrap_socket(socket.create_connection((sys.argv[1], 8443)))
print(peer(link), link.recv(999).decode())
"""
)


class Signer:
    """Issues certificates with a SPIFFE URI for the pods of one namespace."""

    def __init__(self, api, ns):
        self.api, self.ns, self.name = api, ns, f"conf.example/{ns}"
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._issuer = x509.Name.from_rfc4514_string(f"CN={ns}")
        authority = x509.BasicConstraints(ca=True, path_length=None)
        self.ca = self._sign(self._issuer, self._key.public_key(), authority, datetime.now(UTC), 2 * 86400)

    def _sign(self, subject, key, extension, start, seconds):
        builder = x509.CertificateBuilder(self._issuer, subject, key, x509.random_serial_number())
        builder = builder.not_valid_before(start).not_valid_after(start + timedelta(seconds=seconds))
        signed = builder.add_extension(extension, critical=True).sign(self._key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM).decode()

    def issue(self, pod_name):
        """Wait for the node's request for this pod, and answer it."""
        path = f"{API}/namespaces/{self.ns}/podcertificaterequests"
        request, *_ = self.api.wait(
            lambda: [one for one in self.api.ok("GET", path)["items"] if one["spec"]["podName"] == pod_name],
            60,
            "a PodCertificateRequest",
        )
        spec, start = request["spec"], datetime.now(UTC).replace(microsecond=0)
        assert (spec["signerName"], spec["serviceAccountName"]) == (self.name, "default")
        key = x509.load_der_x509_csr(base64.b64decode(spec["stubPKCS10Request"])).public_key()
        uri = "spiffe://conf.example" + spec.get("unverifiedUserAnnotations", {}).get(PATH, f"/{pod_name}")
        seconds, names = (
            spec["maxExpirationSeconds"],
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]),
        )

        def after(offset):
            return (start + timedelta(seconds=offset)).strftime("%Y-%m-%dT%H:%M:%SZ")

        request["status"] = {
            "conditions": [
                {"type": "Issued", "status": "True", "reason": "Issued", "message": "", "lastTransitionTime": after(0)}
            ],
            "certificateChain": self._sign(x509.Name([]), key, names, start, seconds),
            "notBefore": after(0),
            "beginRefreshAt": after(seconds // 2),
            "notAfter": after(seconds),
        }
        self.api.ok("PUT", f"{path}/{request['metadata']['name']}/status", request)

    def start(self, name, command, container=None, **source):
        """Create a pod that has its key and certificate in /pki/all.pem, and the signer's in /pki/ca.pem."""
        sources = [
            {
                "podCertificate": {
                    "signerName": self.name,
                    "keyType": "ECDSAP256",
                    "credentialBundlePath": "all.pem",
                    **source,
                }
            },
            {"clusterTrustBundle": {"signerName": self.name, "labelSelector": {}, "path": "ca.pem"}},
        ]
        container = {"volumeMounts": [{"name": "pki", "mountPath": "/pki"}], **(container or {})}
        place(
            self.api,
            self.ns,
            pod(
                name,
                command,
                restartPolicy="Never",
                container=container,
                volumes=[{"name": "pki", "projected": {"sources": sources}}],
            ),
        )
        self.issue(name)

    def output(self, name, command, **source):
        """Run such a pod to its end, and return its log."""
        self.start(name, command, **source)
        phase, log = (
            reach(self.api, self.ns, name, "Succeeded", "Failed")["status"]["phase"],
            logs(self.api, self.ns, name),
        )
        assert phase == "Succeeded", log
        return log


@pytest.fixture
def signer(api, ns):
    made, name = Signer(api, ns), f"conf.example:{ns}:ca"
    api.ok(
        "POST",
        f"{API}/clustertrustbundles",
        {"metadata": {"name": name}, "spec": {"signerName": made.name, "trustBundle": made.ca}},
    )
    yield made
    api.ok("DELETE", f"{API}/clustertrustbundles/{name}")


def certificate_in_pod(signer, **source):
    return x509.load_pem_x509_certificates(signer.output("one", "cat /pki/all.pem", **source).encode())[0]


@named(
    "source, hours",
    {
        f"{PROJECTED} MaxExpirationSeconds validations should issue certificate with default life time (24h) "
        "when MaxExpirationSeconds is not set": (
            {},
            24,
        ),
        f"{PROJECTED} MaxExpirationSeconds validations should issue certificate with specified duration (1h) "
        "when MaxExpirationSeconds is set": (
            {"maxExpirationSeconds": 3600},
            1,
        ),
    },
)
def test_lifetime(signer, source, hours):
    """The request has the lifetime of the volume's source, by default a day."""
    found = certificate_in_pod(signer, **source)
    assert found.not_valid_after_utc - found.not_valid_before_utc == timedelta(hours=hours)


def test_user_annotations(signer):
    """[sig-auth] Projected PodCertificate should honor UserAnnotations for SPIFFE URI path"""
    found = certificate_in_pod(signer, userAnnotations={PATH: "/chosen"})
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.UniformResourceIdentifier) == ["spiffe://conf.example/chosen"]


def test_mutual_tls(api, ns, signer):
    """[sig-auth] Projected PodCertificate should allow server and client pods to establish an mTLS connection"""
    probe = {"readinessProbe": {"tcpSocket": {"port": 8443}, "periodSeconds": 1, "timeoutSeconds": 10}}
    signer.start("server", ["python3", "-c", SERVER], probe)
    address = ready(api, ns, "server")["status"]["podIP"]
    seen = signer.output("client", ["python3", "-c", CLIENT, address])
    assert seen == "spiffe://conf.example/server spiffe://conf.example/client"
