"""A client for a control plane that was started as envtest starts it."""

import datetime as dt
import http.client
import json
import ssl
import tempfile
from contextlib import closing

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

RBAC = "/apis/rbac.authorization.k8s.io/v1"
PODS = "/api/v1/namespaces/default/pods"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
WHO_AM_I = "/apis/authentication.k8s.io/v1/selfsubjectreviews"


class EnvtestUser:
    """A user with a certificate of any subject, as from envtest's ``AddUser``; or with a token; or with neither."""

    def __init__(self, run, name="", groups=(), *, token=""):
        authority = run.prepared.authority.pair
        self.address = run.prepared.url.removeprefix("https://")
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.tls = ssl.create_default_context(cadata=authority.certificate.decode())
        if name:
            with tempfile.NamedTemporaryFile() as file:
                file.write(_certificate_and_key(authority, name, groups))
                file.flush()
                self.tls.load_cert_chain(file.name)

    def ask(self, method, path, body=None, content_type="application/json"):
        """Return the status code and the answer, which is text for an unknown path."""
        with closing(http.client.HTTPSConnection(self.address, context=self.tls, timeout=60)) as connection:
            headers = {**self._headers, "Content-Type": content_type}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            answer = connection.getresponse()
            is_json = answer.getheader("Content-Type", "").startswith("application/json")
            return answer.status, json.loads(answer.read()) if is_json else answer.read().decode()

    def get(self, path):
        code, answer = self.ask("GET", path)
        assert code == 200, answer
        return answer

    def create(self, path, body):
        code, answer = self.ask("POST", path, body)
        assert code == 201, answer
        return answer

    def names(self, path):
        return sorted(item["metadata"]["name"] for item in self.get(path)["items"])

    def who(self):
        info = self.create(WHO_AM_I, {})["status"]["userInfo"]
        return info["username"], sorted(info["groups"])


def admin_of(run):
    return EnvtestUser(run, "admin", ["system:masters"])


def pod_named(name, **container):
    return {"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "web:1", **container}]}}


def grant(admin, user, *rules):
    """Bind a user to a new ClusterRole."""
    admin.create(f"{RBAC}/clusterroles", {"metadata": {"name": user}, "rules": list(rules)})
    role, subject = {"kind": "ClusterRole", "name": user}, {"kind": "User", "name": user}
    admin.create(f"{RBAC}/clusterrolebindings", {"metadata": {"name": user}, "roleRef": role, "subjects": [subject]})


def _certificate_and_key(authority, name, groups):
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    subject = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, group) for group in groups]
    subject.append(x509.NameAttribute(x509.NameOID.COMMON_NAME, name))
    certificate = x509.CertificateBuilder(
        x509.load_pem_x509_certificate(authority.certificate).subject, x509.Name(subject), key.public_key(),
        x509.random_serial_number(), now - dt.timedelta(hours=1), now + dt.timedelta(days=7),
    ).sign(serialization.load_pem_private_key(authority.key, None), hashes.SHA256())  # fmt: skip
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return certificate.public_bytes(pem) + private
