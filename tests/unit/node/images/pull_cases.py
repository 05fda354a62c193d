"""Registries and forms of images that the agent and containerd both try to pull.

Each case prepares a :class:`Scene`. The unit tests compare the agent with the expectations here, and
``tests/integration/test_pulls_like_containerd.py`` compares it with containerd.
"""

from __future__ import annotations

import base64
import gzip
import ipaddress
import json
import ssl
import tarfile
from collections.abc import AsyncIterator, Callable
from compression import zstd
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from node.images.platforms import platform_here
from tests.unit.node.images.node import Node, configuration
from tests.unit.node.images.registry import INDEX, MANIFEST, TOKEN, FakeRegistry, refusal, serving
from tests.unit.node.images.support import digest, directory, layer, link, tar

HERE = dict(zip(("os", "architecture"), platform_here().split("/"), strict=False))
IS_X86 = HERE["architecture"] == "amd64"
LAYER = "application/vnd.oci.image.layer.v1.tar"
CONFIG = "application/vnd.oci.image.config.v1+json"
DOCKER = "application/vnd.docker"
RIGHT = layer(file=b"right")


@dataclass
class Scene:
    """The image ``app:1`` of ``registry``, and how a client gets it.

    Attributes:
        other: a second server with the same content.
        secure: a third one with TLS, whose authority is in ``ca_file``.
        mirror: the endpoint of a mirror, with the path that replaces ``/v2``.
        login: ``user:password`` in the pod's pull secret.
    """

    registry: FakeRegistry
    other: FakeRegistry
    secure: FakeRegistry
    ca_file: Path
    reference: str = ":1"
    mirror: str = ""
    login: str = ""
    is_secure: bool = False
    trusts: bool = True

    @property
    def host(self) -> str:
        return (self.secure if self.is_secure else self.registry).address

    @property
    def name(self) -> str:
        return f"{self.host}/app{self.reference}"

    def blob(self, data: bytes, kind: str) -> dict[str, Any]:
        self.registry.blobs[digest(data)] = data
        return {"mediaType": kind, "digest": digest(data), "size": len(data)}

    def manifest(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Store a manifest or an index. The tag refers to the last one."""
        data = json.dumps({"schemaVersion": 2, "mediaType": kind, **fields}).encode()
        self.registry.manifests["app/1"] = self.registry.manifests[f"app/{digest(data)}"] = kind, data
        return {"mediaType": kind, "digest": digest(data), "size": len(data)}

    def config(self, *layers: bytes, platform: dict[str, str] = HERE, kind: str = CONFIG) -> dict[str, Any]:
        root = {"type": "layers", "diff_ids": [digest(one) for one in layers]}
        return self.blob(json.dumps({**platform, "rootfs": root}).encode(), kind)

    def image(self, *layers: bytes, platform: dict[str, str] = HERE, pack: Any = bytes, kind: str = LAYER) -> Any:
        layers = layers or (RIGHT,)
        stored = [self.blob(pack(one), kind) for one in layers]
        return self.manifest(MANIFEST, config=self.config(*layers, platform=platform), layers=stored)

    def entry(self, content: bytes = b"right", **platform: str) -> dict[str, Any]:
        platform = {**HERE, **platform}
        return {**self.image(layer(file=content), platform=platform), "platform": platform}

    def index(self, *entries: dict[str, Any]) -> dict[str, Any]:
        return self.manifest(INDEX, manifests=entries)

    def challenge(self, header: str, *, scope: str = "", at: FakeRegistry | None = None) -> None:
        """Require a token, for which the client must ask with ``scope``."""
        server = at or self.registry

        def answer(request: web.Request) -> web.Response | None:
            if request.path == "/token":
                return None if not scope or scope in request.query.getall("scope") else refusal(403, "DENIED", "scope")
            if request.headers.get("Authorization") == f"Bearer {TOKEN}":
                return None
            realm = f"http://{server.address}/token"
            return web.Response(status=401, headers={"WWW-Authenticate": header.replace("REALM", realm)})

        server.answer = answer

    def redirect(self, to: FakeRegistry, part: str = "/v2/", status: int = 307) -> None:
        self.registry.answer = lambda request: (
            web.Response(status=status, headers={"Location": f"http://{to.address}{request.path}"})
            if part in request.path
            else None
        )

    async def pull(self, node: Node) -> Path:
        """Pull the image with the agent's code, and return its root directory. Raises ImageError."""
        own = [] if self.is_secure else [f"http://{self.host}"]  # this saves the attempt with TLS
        mirror = {"endpoint": [*filter(None, [self.mirror]), *own], "fallback": self.is_secure}
        node.configure({self.host: mirror}, {self.host: {"tls": {"ca_file": str(self.ca_file)}}} if self.trusts else {})
        return (await node.ensure(self.name, "", *([configuration(self.host, self.login)] if self.login else []))).root


@dataclass(frozen=True)
class PullCase:
    """A case and its expected result.

    Attributes:
        refusal: a part of the agent's error. Empty if the image is pulled, and its ``file`` then contains ``right``.
        difference: why containerd, or some release of it, has the other result. The docs list these cases.
    """

    name: str
    prepare: Callable[[Scene], object] = field(repr=False)
    refusal: str = ""
    difference: str = ""


CASES: list[PullCase] = []


def case(refusal: str = "", difference: str = "") -> Callable[[Callable[[Scene], object]], None]:
    return lambda prepare: CASES.append(PullCase(prepare.__name__, prepare, refusal, difference))


@asynccontextmanager
async def staged(one: PullCase, folder: Path) -> AsyncIterator[Scene]:
    """Start the servers of a case. Each has a plain image, unless the case replaces it."""
    first = FakeRegistry()
    second, third = (FakeRegistry(blobs=first.blobs, manifests=first.manifests) for _ in range(2))
    async with serving(first), serving(second), serving(third, _home_made_tls(folder)):
        scene = Scene(first, second, third, folder / "ca.pem")
        scene.image()
        one.prepare(scene)
        yield scene


def _home_made_tls(folder: Path) -> ssl.SSLContext:
    """Make certificates as `openssl req -x509` does: without key usages and key identifiers."""
    key = ec.generate_private_key(ec.SECP256R1())
    start = datetime(2020, 1, 1, tzinfo=UTC)

    def certificate(name: str, extension: x509.ExtensionType) -> bytes:
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={one}") for one in ("ours", name))
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), len(name), start, start.replace(year=2099))
        signed = builder.add_extension(extension, critical=False).sign(key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    (folder / "ca.pem").write_bytes(certificate("ours", x509.BasicConstraints(ca=True, path_length=None)))
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (folder / "server.pem").write_bytes(certificate("registry", names) + secret)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    return context


# -- indexes and manifests ---------------------------------------------------------------------------------------------


@case()
def docker_media_types(s):
    layers = [s.blob(gzip.compress(RIGHT), f"{DOCKER}.image.rootfs.diff.tar.gzip")]
    config = s.config(RIGHT, kind=f"{DOCKER}.container.image.v1+json")
    entry = s.manifest(f"{DOCKER}.distribution.manifest.v2+json", config=config, layers=layers)
    s.manifest(f"{DOCKER}.distribution.manifest.list.v2+json", manifests=[{**entry, "platform": HERE}])


@case()
def tag_with_the_digest_of_another_image(s):
    s.reference = f":1@{s.index(s.entry())['digest']}"
    s.entry(b"the tag")


@case()
def nested_index(s):
    s.index(s.index(s.entry(b"other", architecture="s390x"), s.entry()))


@case()
def entry_without_a_platform(s):
    s.index(s.image())


@case()
def entry_with_a_platform_before_one_without(s):
    s.index(s.image(layer(file=b"no platform")), s.entry())


@case(difference="containerd looks only at the first entry without a platform")
def second_entry_without_a_platform(s):
    s.index(s.image(layer(file=b"other"), platform={**HERE, "architecture": "s390x"}), s.image())


@case()
def variant_for_newer_processors_comes_first(s):
    s.index(s.entry(b"newer", variant="v4" if IS_X86 else "v9"), s.entry())


@case("no match for platform")
def only_a_variant_for_newer_processors(s):
    s.index(s.entry(variant="v4" if IS_X86 else "v9"))


@case()
def other_spelling_of_the_platform(s):
    s.index(s.entry(architecture="x86_64" if IS_X86 else "aarch64", variant="" if IS_X86 else "v8"))


@case()
def image_for_32_bits_comes_first(s):
    s.index(s.entry(b"32 bits", architecture="386" if IS_X86 else "arm"), s.entry())


@case()
def only_an_image_for_32_bits(s):
    s.index(s.entry(architecture="386" if IS_X86 else "arm"))


@case()
def attestation_and_windows_come_first(s):
    s.index(s.entry(b"notes", os="unknown", architecture="unknown"), s.entry(b"windows", os="windows"), s.entry())


@case("it is for linux/s390x")
def index_for_another_processor(s):
    s.index(s.entry(architecture="s390x"))


@case("it is for linux/s390x", difference="containerd pulls it, and the container then fails")
def single_image_for_another_processor(s):
    s.entry(architecture="s390x")


@case()
def configuration_without_a_platform(s):
    s.image(platform={})


@case("not a container image")
def helm_chart(s):
    chart = s.blob(gzip.compress(RIGHT), "application/vnd.cncf.helm.chart.content.v1.tar+gzip")
    s.manifest(MANIFEST, config=s.blob(b"{}", "application/vnd.cncf.helm.config.v1+json"), layers=[chart])


@case(difference="containerd 1.6 does not read embedded data")
def configuration_embedded_in_the_manifest(s):
    config = s.config(RIGHT)
    config["data"] = base64.b64encode(s.registry.blobs.pop(config["digest"])).decode()
    s.manifest(MANIFEST, config=config, layers=[s.blob(RIGHT, LAYER)])


# -- layers ------------------------------------------------------------------------------------------------------------


@case()
def zstd_layer(s):
    s.image(pack=zstd.compress, kind=f"{LAYER}+zstd")


@case()
def gzip_layer_of_several_members(s):
    s.image(pack=lambda data: gzip.compress(data[:700]) + gzip.compress(data[700:]), kind=f"{LAYER}+gzip")


@case(difference="some releases of containerd refuse it")
def layer_of_zero_bytes(s):
    s.image(RIGHT, b"")


@case()
def compressed_empty_layers(s):
    s.image(b"", RIGHT, bytes(1024), pack=gzip.compress, kind=f"{LAYER}+gzip")


@case()
def same_layer_twice(s):
    s.image(RIGHT, layer(file=b"between"), RIGHT)


@case()
def tar_without_an_end(s):
    s.image(RIGHT[:1024])


@case()
def whiteouts_and_links(s):
    lower = {"a": directory(), "a/old": b"", "gone": directory(), "gone/x": b"", "lib": link("/usr/lib"), "b": b""}
    upper = {"a/new": b"new", "a/.wh..wh..opq": b"", ".wh.gone": b"", "b": directory(), "file": b"right"}
    s.image(tar({**lower, "usr/lib": directory()}), tar({**upper, "lib/x": b"x", "same": (tarfile.LNKTYPE, "file")}))


@case()
def layer_without_its_directories(s):
    s.image(tar({"./file": b"right", "/deep/below/x": b"x"}))


@case("does not match the digest")
def layer_differs_from_the_configuration(s):
    s.manifest(MANIFEST, config=s.config(layer(file=b"promised")), layers=[s.blob(RIGHT, LAYER)])


@case("instead of")
def layer_differs_from_its_digest(s):
    s.image(good := layer(file=b"promised"))
    s.registry.blobs[digest(good)] = layer(file=b"replaced")


@case("manifest unknown", difference="containerd downloads layers from any address that a manifest names")
def layer_at_a_foreign_address(s):
    data = layer(file=b"right", foreign=b"")
    s.other.answer = lambda _: web.Response(body=data)
    foreign = {**s.blob(data, "application/vnd.oci.image.layer.nondistributable.v1.tar")}
    s.manifest(MANIFEST, config=s.config(data), layers=[{**foreign, "urls": [f"http://{s.other.address}/layer"]}])
    del s.registry.blobs[digest(data)]


# -- registries --------------------------------------------------------------------------------------------------------


@case("manifest unknown")
def unknown_tag(s):
    s.reference = ":mistyped"


@case()
def registry_without_head(s):
    s.registry.answer = lambda request: web.Response(status=405) if request.method == "HEAD" else None


@case()
def registry_without_digest_headers(s):
    kind, data = s.registry.manifests["app/1"]
    s.registry.answer = lambda r: web.Response(body=data, content_type=kind) if "/manifests/" in r.path else None


@case(difference="containerd 1.6 gives up")
def interrupted_download(s):
    s.image(layer(file=b"right", more=bytes(100_000)))
    s.registry.cut_at = [50_000]


@case()
def short_overload(s):
    busy = [408, 429]
    s.registry.answer = lambda _: web.Response(status=busy.pop()) if busy else None


@case("the pull limit is used up")
def pull_limit_is_used_up(s):
    def answer(request):
        response = refusal(429, "TOOMANYREQUESTS", "the pull limit is used up")
        response.headers["Retry-After"] = "21600"
        return response if request.method == "GET" else None

    s.registry.answer = answer


@case("your address is blocked")
def forbidden_with_a_reason(s):
    s.registry.answer = lambda _: refusal(403, "DENIED", "your address is blocked")


@case()
def basic_login(s):
    s.login = s.registry.login = "me:pass:word"
    s.registry.is_basic = True


@case()
def token_login(s):
    s.login = s.registry.login = "me:secret"
    s.registry.answer = lambda request: web.Response(status=404) if request.method == "POST" else None


@case("incorrect username or password")
def wrong_password(s):
    s.login, s.registry.login = "me:wrong", "me:secret"


@case()
def tokens_only_by_post(s):
    s.login = s.registry.login = "me:secret"

    def answer(request):
        if request.path != "/token":
            return None
        return web.json_response({"access_token": TOKEN}) if request.method == "POST" else web.Response(status=405)

    s.registry.answer = answer


@case()
def challenge_with_other_case_and_plain_values(s):
    s.challenge('bearer Realm="REALM", Service=test')


@case()
def challenge_for_another_scope(s):
    s.challenge('Bearer realm="REALM",scope="repository:base:pull,push"', scope="repository:app:pull")


@case()
def redirect_of_layers(s):
    s.redirect(s.other, "/blobs/", 302)


@case()
def redirect_to_a_registry_with_anonymous_tokens(s):
    s.redirect(s.other, status=308)
    s.challenge('Bearer realm="REALM"', at=s.other)


@case("to which the registry redirects", difference="containerd gives the credentials to every server that asks")
def redirect_to_a_registry_with_a_login(s):
    s.login = s.other.login = "me:secret"
    s.other.is_basic = True
    s.redirect(s.other)


@case("stopped after 10 redirects")
def endless_redirects(s):
    s.redirect(s.registry)


@case()
def home_made_authority(s):
    s.is_secure = True


@case("certificate verify failed")
def unknown_authority(s):
    s.is_secure, s.trusts = True, False


# -- mirrors -----------------------------------------------------------------------------------------------------------


@case()
def mirror_is_told_the_registry(s):
    s.mirror = f"http://{s.other.address}/v2"
    s.registry.answer = lambda _: web.Response(status=404)
    s.other.answer = lambda request: None if request.query.get("ns") == s.host else web.Response(status=404)


@case()
def mirror_with_a_project(s):
    s.mirror = f"http://{s.other.address}/v2/project"
    s.other.manifests = {f"project/{name}": one for name, one in s.registry.manifests.items()}
    s.registry.answer = lambda _: web.Response(status=404)


@case()
def broken_mirror(s):
    s.mirror = f"http://{s.other.address}/v2"
    s.other.answer = lambda _: web.Response(status=503)


@case()
def mirror_without_the_layers(s):
    s.mirror = f"http://{s.other.address}/v2"
    s.other.blobs = {}
