"""Clients for the two API servers."""

from __future__ import annotations

import base64
import http.client
import json
import ssl
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

import yaml

from tests.api_diff.values import Object, brief, compact

JSON: Final = "application/json"
MERGE_PATCH: Final = "application/merge-patch+json"
JSON_PATCH: Final = "application/json-patch+json"
STRATEGIC_PATCH: Final = "application/strategic-merge-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"
PROTOBUF: Final = "application/vnd.kubernetes.protobuf"
DRY_RUN: Final = {"dryRun": "All"}
#: In place of a status code: the server closed the connection. A kube-apiserver does so when its handler panics.
NO_ANSWER: Final = 0
NAMESPACE: Final = "api-diff"
#: Objects of these kinds restrict the other objects in their namespace, even for a moment after their deletion.
_NAMESPACES: Final = {"LimitRange": "api-diff-limited", "ResourceQuota": "api-diff-limited"}
#: A kube-apiserver writes the status of these kinds itself, shortly after each write.
OWN_STATUS: Final = ("CustomResourceDefinition", "FlowSchema", "APIService")
_TIMEOUT_S: Final = 120


class SetUpError(Exception):
    """The test cannot run."""


@dataclass(frozen=True)
class Request:
    method: str
    url: str
    body: Any = None
    media: str = JSON
    query: dict[str, str] = field(default_factory=dict)
    accept: str = JSON


@dataclass(frozen=True)
class Answer:
    code: int
    body: Object
    warnings: tuple[str, ...] = ()
    #: The body of an answer in protobuf.
    protobuf: bytes = b""

    @property
    def accepted(self) -> bool:
        return 200 <= self.code < 300

    @property
    def causes(self) -> list[Object]:
        return list((self.body.get("details") or {}).get("causes") or [])

    def __str__(self) -> str:
        if self.accepted:
            return str(self.code)
        return f"{self.code} {self.body.get('reason', '')}: {self.body.get('message', '')}"


#: The answer of the reference, and that of Quarterdeck.
Answers = tuple[Answer, Answer]


class Endpoint(ABC):
    """Answers requests, one at a time."""

    @abstractmethod
    def begin(self, request: Request) -> None:
        """Send a request. `finish` returns the answer."""

    @abstractmethod
    def finish(self) -> Answer: ...

    def send(self, method: str, url: str, body: object = None, media: str = JSON, **query: str) -> Answer:
        return self.ask(Request(method, url, body, media, query))

    def ask(self, request: Request) -> Answer:
        self.begin(request)
        return self.finish()

    def wait_for(self, url: str, is_done: Callable[[Answer], bool] = lambda answer: answer.accepted) -> Answer:
        deadline = time.monotonic() + _TIMEOUT_S
        while not is_done(answer := self.send("GET", url)):
            if time.monotonic() > deadline:
                raise SetUpError(f"GET {url} still answers {answer}: {brief(answer.body, 2000)}")
            time.sleep(0.01)
        return answer

    def remove(self, url: str) -> None:
        """Delete an object at once. Without controllers, nobody else would remove its finalizers."""
        left = self.send("DELETE", url, {"gracePeriodSeconds": 0, "propagationPolicy": "Background"}).body
        if left.get("metadata", {}).get("finalizers"):
            self.send("PATCH", url, {"metadata": {"finalizers": None}}, MERGE_PATCH)
        if left.get("kind") == "Namespace" and (namespace := self.send("GET", url)).accepted:
            self.send("PUT", f"{url}/finalize", {**namespace.body, "spec": {"finalizers": []}})
            self.send("DELETE", url)


class Server(Endpoint):
    """An API server, reached as the current context of a kubeconfig says: with a client certificate or a token."""

    def __init__(self, kubeconfig: Path) -> None:
        config = yaml.safe_load(kubeconfig.read_text())

        def named(section: str, name: str) -> Object:
            for entry in config.get(f"{section}s") or []:
                if entry["name"] == name:
                    return dict(entry.get(section) or {})
            raise SetUpError(f"{kubeconfig} has no {section} {name!r}")

        def pem(section: Object, name: str) -> bytes:
            if f"{name}-data" in section:
                return base64.b64decode(section[f"{name}-data"])
            return (kubeconfig.parent / str(section[name])).read_bytes() if name in section else b""

        context = named("context", config["current-context"])
        cluster = named("cluster", context["cluster"])
        user = named("user", context["user"]) if context.get("user") else {}
        tls = ssl.create_default_context(cadata=pem(cluster, "certificate-authority").decode() or None)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the authorities of test clusters often lack key usages
        if certificate := pem(user, "client-certificate"):
            with tempfile.NamedTemporaryFile() as file:  # ssl reads keys only from files
                file.write(certificate + b"\n" + pem(user, "client-key"))
                file.flush()
                tls.load_cert_chain(file.name)
        self.kubeconfig, self.url, self.tls = kubeconfig, str(cluster["server"]), tls
        self.headers = {"User-Agent": "api-diff"}
        self._may_watch = False
        if "token" in user:
            self.headers["Authorization"] = f"Bearer {user['token']}"
        self._connection = http.client.HTTPSConnection(
            urlsplit(cluster["server"]).netloc, timeout=_TIMEOUT_S, context=tls
        )

    def close(self) -> None:
        self._connection.close()

    def begin(self, request: Request) -> None:
        self._may_watch = "/watch/" in request.url
        body = request.body
        if body is not None and not isinstance(body, bytes):
            body = compact(body).encode()
        headers = {**self.headers, "Content-Type": request.media, "Accept": request.accept}
        try:
            self._connection.request(request.method, f"{request.url}?{urlencode(request.query)}", body, headers)
        except OSError:
            self.close()
            raise

    def finish(self) -> Answer:
        try:
            response = self._connection.getresponse()
            if self._may_watch and response.status == 200:  # the body would never end
                self.close()
                return Answer(response.status, {})
            data = response.read()
        except (ConnectionError, http.client.IncompleteRead) as error:
            self.close()
            return Answer(NO_ANSWER, {"message": str(error)})
        if response.headers["Content-Type"] == PROTOBUF:
            return Answer(response.status, {}, protobuf=data)
        try:
            parsed = json.loads(data)
        except ValueError:
            parsed = {"message": data.decode(errors="replace")}
        # Python reads headers as Latin-1, but warnings are UTF-8.
        headers = (text.encode("latin-1").decode(errors="replace") for text in response.headers.get_all("Warning", []))
        warnings = (text.partition(' "')[2][:-1].replace('\\"', '"') for text in headers)
        return Answer(response.status, parsed, tuple(warnings))


def _has_own_status(answer: Answer) -> bool:
    """Whether a kube-apiserver has finished the status of a new object."""
    obj = answer.body
    assert "kind" in obj, f"a GET was answered without an object: {answer}: {brief(obj, 2000)}"
    conditions = {one["type"]: one["status"] for one in obj.get("status", {}).get("conditions") or ()}
    if obj["kind"] != "CustomResourceDefinition":
        return bool(conditions)
    is_protected = obj["spec"]["group"].endswith((".k8s.io", ".kubernetes.io"))
    is_judged = not is_protected or "KubernetesAPIApprovalPolicyConformant" in conditions
    return conditions.get("Established") == "True" and is_judged


class Pair:
    """The reference and Quarterdeck."""

    def __init__(self, kubernetes: Endpoint, quarterdeck: Server) -> None:
        self.servers = (kubernetes, quarterdeck)
        self.quarterdeck = quarterdeck
        self._resources: dict[str, list[Object]] = {}

    def ask(self, request: Request, ours: Request | None = None) -> Answers:
        """Send a request to both servers at the same time. Quarterdeck gets ``ours`` instead, if it is given."""
        self.servers[0].begin(request)
        self.servers[1].begin(ours or request)
        return self.servers[0].finish(), self.servers[1].finish()

    def collection(self, obj: Object) -> str:
        """Return the URL to which an object is posted."""
        version = obj["apiVersion"]
        root = _root(version)
        if root not in self._resources:
            answers = self.ask(Request("GET", root))
            self._resources[root] = [one for answer in answers for one in answer.body.get("resources", [])]
        for resource in self._resources[root]:
            if resource["kind"] == obj["kind"] and "/" not in resource["name"]:
                scope = f"/namespaces/{namespace_of(obj)}" if resource["namespaced"] else ""
                return f"{root}{scope}/{resource['name']}"
        raise SetUpError(f"neither server has {obj['kind']} in {version}")

    def url(self, obj: Object) -> str:
        return f"{self.collection(obj)}/{quote(obj['metadata']['name'])}"

    @contextmanager
    def stored(self, obj: Object) -> Iterator[Answers]:
        """Create an object on both servers, yield their answers, and remove the object.

        If a server continues to write a new object, the answers are the objects as they are afterwards.
        """
        created = answers = self.ask(Request("POST", self.collection(obj), obj))
        url = self.url(obj)
        if obj["kind"] in OWN_STATUS and all(answer.accepted for answer in created):
            answers = self.with_own_status(obj)
        yield answers
        for server, answer in zip(self.servers, created, strict=True):
            if answer.accepted:
                server.remove(url)

    def with_own_status(self, obj: Object) -> Answers:
        """Wait until the servers have written the status of a new object of a kind in `OWN_STATUS`, and read it."""
        url = self.url(obj)
        theirs = self.servers[0].wait_for(url, _has_own_status)
        if obj["kind"] == "FlowSchema":  # our controller also needs a moment
            self.quarterdeck.close()  # the reference may have taken longer than we keep an idle connection
            self.quarterdeck.wait_for(url, _has_own_status)
        return theirs, self.quarterdeck.send("GET", url)

    def prepare(self, fixtures: Sequence[Object]) -> None:
        """Create the fixtures that do not exist yet."""
        for obj in fixtures:
            for server, name in zip(self.servers, ("the reference", "Quarterdeck"), strict=True):
                answer = server.send("POST", self.collection(obj), obj)
                if not answer.accepted and answer.code != 409:
                    raise SetUpError(f"{name} refuses the fixture {obj['kind']} {obj['metadata']['name']}: {answer}")
        for spec in (obj["spec"] for obj in fixtures if obj["kind"] == "CustomResourceDefinition"):
            for version in (version["name"] for version in spec["versions"] if version["served"]):
                for server in self.servers:
                    server.wait_for(f"/apis/{spec['group']}/{version}/{spec['names']['plural']}")
                    server.wait_for(f"/apis/{spec['group']}/{version}")


def namespace_of(obj: Object) -> str:
    """Return the namespace in which an object is stored, if its kind has namespaces."""
    return obj.get("metadata", {}).get("namespace") or _NAMESPACES.get(obj["kind"], NAMESPACE)


def _root(api_version: str) -> str:
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"
