"""The objects that ``kubeadm join`` reads from a cluster, and the bootstrap tokens with which it joins.

``qd token create --kubelet`` creates them, so a cluster without kubelets has none of them. The configuration and the
roles are created only if they are missing, so administrators can change them.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import json
import string
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from controlplane.api.access.bootstrap_tokens import NAMESPACE, SECRET_TYPE, BootstrapToken, secret_name
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import base64url
from controlplane.base.rand import Rand
from controlplane.base.security.identity import NODES
from controlplane.base.security.revocations import Revocations
from controlplane.client.interface import AlreadyExistsError, ApiClient, ConflictError, NotFoundError
from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.kube.kinds import info_named
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Service
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.qd.machine.tokens import TTL_S_MAX, TTL_S_MIN

__all__ = ["KubeletTokens", "kubeadm_command"]

_SECRETS: Final[Any] = info_named("v1", "Secret").as_type
_PUBLIC: Final = "kube-public"
_JOINING: Final = "system:bootstrappers:kubeadm:default-node-token"
_RBAC: Final = "rbac.authorization.k8s.io"
_REQUESTS: Final = "certificatesigningrequests"
_ALPHABET: Final = string.ascii_lowercase + string.digits
_ATTEMPTS_MAX: Final = 5


def kubeadm_command(endpoint: str, token: BootstrapToken, authorities: bytes) -> str:
    """Return the command that joins a machine. Its hashes let the machine recognize the cluster."""
    keys = (one.public_key() for one in x509.load_pem_x509_certificates(authorities))
    hashes = (hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)) for key in keys)
    pins = ",".join(f"sha256:{one.hexdigest()}" for one in hashes)
    return f"kubeadm join {endpoint} --token {token.text} --discovery-token-ca-cert-hash {pins}"


class KubeletTokens:
    """The bootstrap tokens of a cluster. Every method raises ApiError if a request fails."""

    def __init__(self, client: ApiClient, *, clock: Clock, rand: Rand) -> None:
        self._client = client
        self._clock = clock
        self._rand = rand

    async def create(self, endpoint: str, authorities: bytes, ttl_s: float) -> BootstrapToken:
        """Prepare the cluster for kubelets that use ``endpoint``, delete the expired tokens, and create a new one.

        Raises:
            ConfigError: the lifetime is too long or too short.
        """
        if not TTL_S_MIN <= ttl_s <= TTL_S_MAX:
            raise ConfigError(f"a token for {ttl_s:g} s: must be valid for {TTL_S_MIN} s to {TTL_S_MAX // 86400} days")
        api = await self._client.get(Service, "kubernetes", namespace="default")
        for obj in (*_configuration(endpoint, api.spec.clusterIP), *map(_message, _roles())):
            with suppress(AlreadyExistsError):
                await self._client.create(obj)
        now_ms = self._clock.wall_ms()
        for old in await self._stored():
            if old.has_expired(now_ms):
                await self.revoke(old.id)
        token = BootstrapToken(self._letters(6), self._letters(16), now_ms // 1000 + int(ttl_s), (_JOINING,))
        await self._client.create(_message(token.manifest()))
        await self._publish(_kubeconfig(endpoint, authorities))
        return token

    async def all(self, revocations: Revocations | None = None) -> list[BootstrapToken]:
        """Return the tokens that have not expired, and are not in this list."""
        return [token for token in await self._stored(revocations) if not token.has_expired(self._clock.wall_ms())]

    async def revoke(self, token_id: str) -> bool:
        """Revoke a token. Return False if there was none."""
        try:
            await self._client.delete(_SECRETS, secret_name(token_id), namespace=NAMESPACE)
        except NotFoundError:
            return False
        return True

    async def _stored(self, revocations: Revocations | None = None) -> list[BootstrapToken]:
        secrets = await self._client.list(_SECRETS, namespace=NAMESPACE, field_selector=f"type={SECRET_TYPE}")
        return [token for one in secrets.items if (token := BootstrapToken.read(one, revocations))]

    async def _publish(self, kubeconfig: str) -> None:
        """Write ``cluster-info`` with a signature for each token. A concurrent writer causes another attempt."""
        for attempts_left in reversed(range(_ATTEMPTS_MAX)):
            info = ConfigMap(metadata=ObjectMeta(name="cluster-info", namespace=_PUBLIC))
            with suppress(NotFoundError):
                info = await self._client.get(ConfigMap, "cluster-info", namespace=_PUBLIC)
            signatures = {f"jws-kubeconfig-{t.id}": _signature(kubeconfig, t) for t in await self.all() if t.signs}
            info.data.clear()
            info.data.update({"kubeconfig": kubeconfig, **signatures})
            try:
                await (self._client.update(info) if info.metadata.uid else self._client.create(info))
            except AlreadyExistsError, ConflictError:
                if not attempts_left:
                    raise
            else:
                return

    def _letters(self, count: int) -> str:
        number = int.from_bytes(self._rand.token(32))
        return "".join(_ALPHABET[number // len(_ALPHABET) ** place % len(_ALPHABET)] for place in range(count))


def _signature(content: str, token: BootstrapToken) -> str:
    """Return a JSON Web Signature without its payload. kubeadm computes the same text, and compares the two."""
    head = base64url(json.dumps({"alg": "HS256", "kid": token.id}, separators=(",", ":")).encode())
    digest = hmac.digest(token.secret.encode(), f"{head}.{base64url(content.encode())}".encode(), "sha256")
    return f"{head}..{base64url(digest)}"


def _kubeconfig(endpoint: str, authorities: bytes) -> str:
    cluster = {"server": f"https://{endpoint}", "certificate-authority-data": b64encode(authorities).decode()}
    return yaml.safe_dump({"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]})


def _configuration(endpoint: str, api_ip: str) -> Iterator[ConfigMap]:
    """Yield the ConfigMaps from which kubeadm writes the configuration of a kubelet."""
    # By convention, the API has the first address of the Services' range, and DNS the tenth. kubeadm checks this, and
    # needs only the start of the range for it.
    start = ipaddress.ip_address(api_ip) - 1
    cluster = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "controlPlaneEndpoint": endpoint,
        "networking": {"serviceSubnet": f"{start}/24"},
        "kubernetesVersion": f"v{kubernetes_version()}.0",
    }
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "systemd",
        "clusterDNS": [str(start + 10)],
        "clusterDomain": "cluster.local",
        "rotateCertificates": True,
        "staticPodPath": "/etc/kubernetes/manifests",
    }
    for name, key, value in (
        ("kubeadm-config", "ClusterConfiguration", cluster),
        ("kubelet-config", "kubelet", kubelet),
    ):
        yield ConfigMap(metadata=ObjectMeta(name=name, namespace=NAMESPACE), data={key: yaml.safe_dump(value)})


def _roles() -> Iterator[dict[str, Any]]:
    """Yield the roles and bindings for joining. The roles have the names that Kubernetes and kubeadm use."""
    certificates = "certificates.k8s.io"
    yield from _grant("system:node-bootstrapper", [_JOINING], "create get list watch", certificates, _REQUESTS)
    for group, part in ((_JOINING, "nodeclient"), (NODES, "selfnodeclient")):
        name = f"system:{certificates}:{_REQUESTS}:{part}"
        yield from _grant(name, [group], "create", certificates, f"{_REQUESTS}/{part}")
    yield from _grant("kubeadm:get-nodes", [_JOINING], "get", "", "nodes")
    for name, namespace, groups, config_maps in (
        ("kubeadm:nodes-kubeadm-config", NAMESPACE, [_JOINING, NODES], ["kubeadm-config"]),
        ("kubeadm:kubelet-config", NAMESPACE, [_JOINING, NODES], ["kubelet-config", "kube-proxy"]),
        ("kubeadm:bootstrap-signer-clusterinfo", _PUBLIC, ["system:unauthenticated"], ["cluster-info"]),
    ):
        yield from _grant(name, groups, "get", "", "configmaps", namespace, config_maps)


def _grant(
    name: str,
    groups: Sequence[str],
    verbs: str,
    api_group: str,
    resource: str,
    namespace: str = "",
    names: Sequence[str] = (),
) -> Iterator[dict[str, Any]]:
    """Yield a role with one rule, and a binding of the same name."""
    kind = "Role" if namespace else "ClusterRole"
    head = {"apiVersion": f"{_RBAC}/v1", "metadata": {"name": name, **({"namespace": namespace} if namespace else {})}}
    rule = {"verbs": verbs.split(), "apiGroups": [api_group], "resources": [resource]}
    yield {**head, "kind": kind, "rules": [rule | ({"resourceNames": list(names)} if names else {})]}
    yield {
        **head,
        "kind": f"{kind}Binding",
        "roleRef": {"apiGroup": _RBAC, "kind": kind, "name": name},
        "subjects": [{"apiGroup": _RBAC, "kind": "Group", "name": group} for group in groups],
    }


def _message(manifest: dict[str, Any]) -> Any:
    # These imports load the rules of all kinds, which most commands that use this module do not need.
    from controlplane.api.codec import decode
    from controlplane.api.kinds import ServedKinds

    return decode(manifest, ServedKinds().of_manifest).message
