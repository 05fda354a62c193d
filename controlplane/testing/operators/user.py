"""The user of a scenario: performs its steps, with direct access to the API."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
from urllib.parse import quote

import aiohttp

from controlplane.api.registry import Kind
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at
from controlplane.kube.selector_text import parse_label_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.testing.operators.fields import contains
from controlplane.testing.operators.records import ObjectName
from controlplane.testing.operators.scenario import Manifest, ScenarioCondition, ScenarioStep, reference_to
from controlplane.testing.operators.storage_classes import missing_classes, storage_class
from controlplane.testing.operators.webhooks import WEBHOOK_KINDS
from controlplane.testing.simulated_containers import ContainerBehaviour, ExecAnswer
from controlplane.testing.site import InProcessCluster

__all__ = ["ScenarioUser", "StepRefusedError"]

_MERGE: Final = "application/merge-patch+json"
_TRIES: Final = 250
_RETRY_S: Final = 0.02
_FIRST: Final = ("Namespace", "CustomResourceDefinition")
#: A write is repeated for this time while its webhook does not answer.
_WEBHOOK_S: Final = 60.0
_WEBHOOK_RETRY_S: Final = 0.2
_WEBHOOK_AWAY: Final = re.compile("failed calling webhook|conversion webhook for .* failed: Post")
#: The applied workloads have their pods when this many polls in a row find the store unchanged. One long sleep would
#: also end after a time in which the cluster had no processor.
_CALM_POLLS: Final = 15
_CALM_POLLS_MAX: Final = 450


class StepRefusedError(ConfigError):
    """The API has refused a request of the scenario."""


class ScenarioUser:
    """Writes and reads objects. ``namespace`` is for objects that name none.

    Attributes:
        written: the objects that the user has applied or patched.
        deleted: the objects that the user has deleted, and has not applied again.
        idle: is set unless a step is being performed.
        while_waiting: is called again and again while a write waits for a webhook.
    """

    def __init__(self, site: InProcessCluster, namespace: str) -> None:
        self._site = site
        self.namespace = namespace
        self.written: set[ObjectName] = set()
        self.deleted: set[ObjectName] = set()
        self.idle = asyncio.Event()
        self.idle.set()
        self.while_waiting: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        self._classes: set[str] = set()
        self._namespaces = {"", "default"}
        self._http = aiohttp.ClientSession(f"http://127.0.0.1:{site.replicas.port}")

    async def close(self) -> None:
        await self._http.close()

    async def prepare(self, manifests: Sequence[Manifest]) -> None:
        """Apply the objects that exist before the operator starts. Raises StepRefusedError."""
        # The operator's webhooks come last, because they cannot answer yet.
        webhooks = [one for one in manifests if one["kind"] in WEBHOOK_KINDS]
        others = [one for one in manifests if one["kind"] not in WEBHOOK_KINDS]
        await self.install(others)
        # Pods must not begin to run while the operator starts in one trial, and before that in another.
        store, revisions = self._site.replicas.one().app.kv, Counter[int]()
        for _ in range(_CALM_POLLS_MAX if any('"containers": [' in json.dumps(one) for one in others) else 0):
            revisions[store.revision] += 1
            if revisions[store.revision] > _CALM_POLLS:
                break
            await asyncio.sleep(_RETRY_S)
        await self.install(webhooks)
        self.written.clear()

    async def supply_classes(self, values: Any, *, again: bool = False) -> None:
        """Create the storage classes that objects or patches name. ``again``: also those that it has created before."""
        for name in sorted(missing_classes(values) - (set() if again else self._classes)):
            self._classes.add(name)
            # It may exist already, and an invalid name is refused with the object that has it.
            await self.request(
                "POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class(name), "application/json"
            )

    async def install(self, manifests: Sequence[Manifest]) -> None:
        """Apply objects, and wait until the kinds that they define are served. Raises StepRefusedError."""
        for manifest in sorted(manifests, key=lambda one: one["kind"] not in _FIRST):
            await self._apply(manifest)
        await self.wait_served([one for one in manifests if one["kind"] == "CustomResourceDefinition"])
        await self._ensure_namespace(self.namespace)

    async def wait_served(self, definitions: Sequence[Manifest]) -> None:
        """Wait until every replica serves these kinds, because any of them may answer the operator's discovery."""
        names = {(await self._kind(one["metadata"]["name"])).qualified for one in definitions}
        for _ in range(_TRIES):
            replicas = self._site.replicas.running.values()
            if all(names <= {kind.qualified for kind in one.app.api.served_kinds} for one in replicas):
                return
            await asyncio.sleep(_RETRY_S)
        raise ConfigError(f"a replica does not serve {', '.join(sorted(names))} in time; try again with fewer --jobs")

    async def perform(self, step: ScenarioStep) -> None:
        """Perform the action of a step. Raises StepRefusedError."""
        self.idle.clear()
        try:
            await self._perform(step)
        finally:
            self.idle.set()

    async def _perform(self, step: ScenarioStep) -> None:
        match step.action:
            case "apply":
                await self.install(step.values["manifests"])
            case "patch":
                name, path = await self._locate(step.target, step.namespace)
                patch = step.values["patch"]
                form = _MERGE if isinstance(patch, dict) else "application/json-patch+json"
                await self._write(str(step), "PATCH", path, patch, form)
                self.written.add(name)
            case "delete":
                name, path = await self._locate(step.target, step.namespace)
                await self._write(str(step), "DELETE", path)
                self.deleted.add(name)
            case "advance":
                await self._site.advance(step.values["seconds"])
            case _:
                await self._direct_pods(step)

    async def holds(self, condition: ScenarioCondition) -> bool:
        """Whether a condition about an object is true now."""
        code, found = await self.request("GET", (await self._locate(condition.object, condition.namespace))[1])
        return code == 404 if condition.has is None else code == 200 and contains(found, condition.has)

    async def request(self, method: str, path: str, body: Any = None, form: str = _MERGE) -> tuple[int, Any]:
        """Send a request, and return the status and the answer. It is repeated while the cluster has no leader."""
        data = None if body is None else json.dumps(body)
        problem = ""
        for _ in range(_TRIES):
            try:
                async with self._http.request(method, path, data=data, headers={"Content-Type": form}) as answer:
                    text = await answer.text()
                if answer.status not in (429, 503, 504):
                    return answer.status, json.loads(text) if text.startswith("{") else {"message": text}
                problem = text
            except aiohttp.ClientError as error:
                problem = str(error)
            await asyncio.sleep(_RETRY_S)
        raise StepRefusedError(f"{method} {path} fails again and again: {problem}")

    async def _write(self, what: str, method: str, path: str, body: Any = None, form: str = _MERGE) -> None:
        clock = SystemClock()
        end_s = clock.monotonic() + _WEBHOOK_S
        while True:
            code, answer = await self.request(method, path, body, form)
            if code < 300:
                return
            if not _WEBHOOK_AWAY.search(str(answer.get("message"))) or clock.monotonic() > end_s:
                raise StepRefusedError(f"{what}: {answer.get('message')}")
            await asyncio.sleep(_WEBHOOK_RETRY_S)
            await self.while_waiting()

    async def _apply(self, manifest: Manifest) -> None:
        reference = reference_to(manifest)
        name, path = await self._locate(reference, manifest["metadata"].get("namespace", ""), manifest["apiVersion"])
        await self._ensure_namespace(name.namespace)
        if manifest.get("spec", {}) is None:  # Kubebuilder's samples have an empty spec, which its definitions require
            manifest = manifest | {"spec": {}}
        path += "?fieldManager=scenario&force=true"
        await self._write(f"apply {reference}", "PATCH", path, _without_nulls(manifest), "application/apply-patch+yaml")
        self.written.add(name)
        self.deleted.discard(name)

    async def _ensure_namespace(self, name: str) -> None:
        if name not in self._namespaces:
            self._namespaces.add(name)
            # It may exist already, and an invalid name is refused with the object in it.
            await self.request("POST", "/api/v1/namespaces", {"metadata": {"name": name}}, "application/json")

    async def _locate(self, reference: str, namespace: str, api_version: str = "") -> tuple[ObjectName, str]:
        """Return the name and the path of the object ``Kind/name``."""
        word, _, name = reference.partition("/")
        kind = await self._kind(word, api_version)
        namespace = (namespace or self.namespace) if kind.namespaced else ""
        path = f"/{'apis' if kind.group else 'api'}/{kind.api_version}"
        path += f"/namespaces/{quote(namespace, safe='')}" if namespace else ""
        return ObjectName(kind.kind, namespace, name), f"{path}/{kind.resource}/{quote(name, safe='')}"

    async def _kind(self, word: str, api_version: str = "") -> Kind:
        """Find a kind by one of the names that kubectl accepts. A new definition takes a moment to be served."""
        for _ in range(_TRIES):
            found = [
                kind
                for kind in self._site.replicas.one().app.api.served_kinds
                if api_version in ("", kind.api_version)
                and any(
                    word.lower() in (name, f"{name}.{kind.group}")
                    for name in (kind.kind.lower(), kind.resource, *kind.short_names)
                )
            ]
            if found:  # of two kinds with one name, prefer the one that the scenario has used
                return max(found, key=lambda kind: any(one.kind == kind.kind for one in self.written))
            await asyncio.sleep(_RETRY_S)
        version = f" of {api_version}" if api_version else ""
        others = [kind.api_version for kind in self._site.replicas.one().app.api.served_kinds if kind.kind == word]
        advice = f"use {' or '.join(others)}" if others else "pass its definition with --apply"
        raise StepRefusedError(f"the kind {word}{version} is not served; {advice}")

    async def _direct_pods(self, step: ScenarioStep) -> None:
        values, matches = step.values, parse_label_selector(step.target)

        def is_for(pod: Pod, container: str) -> bool:
            return (
                step.namespace in ("", pod.metadata.namespace)
                and (values.get("container") or container) == container
                and matches(pod.metadata.labels)
                and not (values.get("only_tasks") and pod.spec.restartPolicy == "Always")
            )

        code, after_s = values["exit_code"], at(values, "after_s")
        match values.get("do"):
            case "crash":
                await self._site.crash(is_for, code)
                return
            case "succeed" | "fail":
                behaviour = ContainerBehaviour(exit_code=code, after_s=after_s)
            case "run":
                behaviour = ContainerBehaviour(exit_code=-1)
            case "ready":
                behaviour = ContainerBehaviour(ready_after_s=after_s)
            case "unready":
                behaviour = ContainerBehaviour(ready_after_s=math.inf)
            case _:
                answer = ExecAnswer(values["exec"], values["stdout"], values["stderr"], code)
                behaviour = ContainerBehaviour(answers=(answer,))
        await self._site.say(is_for, behaviour)


def _without_nulls(value: Any) -> Any:
    """Leave out the fields without a value. ``kubectl apply`` accepts them, but a server-side apply does not."""
    if isinstance(value, dict):
        return {name: _without_nulls(inner) for name, inner in value.items() if inner is not None}
    return [_without_nulls(one) for one in value] if isinstance(value, list) else value
