"""An operator for Pages with one bug for each fault. The variable BUG switches one on; without it, all are corrected.

A Page gets a ConfigMap, a Secret, its pods, and an entry in the namespace kube-public. In the folder examples/operator:

    BUG=crash qd operator test --apply faults/peering.yaml --apply page.yaml -- kopf run -A faults/bugs.py
"""

import functools
import logging
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import kopf
import kubernetes
from kubernetes.client import ApiException
from kubernetes.dynamic import DynamicClient, Resource

BUG = os.environ.get("BUG", "")
PAGES = ("example.com", "v1", "pages")
PUBLIC = "kube-public"

log = logging.getLogger("pages")
handled: set[tuple[str, int]] = set()


@functools.cache
def api(kind: str) -> Resource:
    """Return the dynamic client of a kind. The typed clients take seconds to import, which each trial would pay."""
    with tempfile.TemporaryDirectory() as folder:
        client = DynamicClient(kubernetes.config.new_client_from_config(), cache_file=f"{folder}/discovery")
        return client.resources.get(api_version="example.com/v1" if kind == "Page" else "v1", kind=kind)


@contextmanager
def unless(status: int) -> Iterator[None]:
    try:
        yield
    except ApiException as error:
        if error.status != status:
            raise


def child(page: str, metadata: dict, **fields: object) -> dict:
    made = {"metadata": {"labels": {"page": page}, **metadata}, **fields}
    kopf.append_owner_reference(made)
    return made


def exactly(found: object) -> dict:
    """Options that delete this object, and not a later one with its name."""
    return {"preconditions": {"uid": found.metadata.uid}}


@kopf.on.startup(backoff=1)
def start(**_: object) -> None:
    # The bug: version 0 allows an old list, in which a living Page is missing.
    pages = api("Page").get(resource_version="0" if BUG == "stale-list" else None).items
    for entry in api("ConfigMap").get(namespace=PUBLIC, label_selector="page").items:
        if entry.metadata.name not in [page.metadata.name for page in pages]:
            api("ConfigMap").delete(entry.metadata.name, PUBLIC, body=exactly(entry))
    threading.Thread(target=follow_pods, daemon=True).start()


@kopf.index("pods", labels={"page": kopf.PRESENT})
def cached_pods(name: str, namespace: str, labels: kopf.Labels, **_: object) -> dict:
    return {(namespace, labels["page"]): name}


@kopf.on.event(*PAGES)
def cause_another_event(patch: kopf.Patch, meta: kopf.Meta, **_: object) -> None:
    """Work around a bug that the fault lost-answer finds in kopf 1.45 itself.

    If the answer to the patch that adds its finalizer is lost, kopf keeps that patch, and skips all handlers until the
    patch causes an event. But the finalizer is there already, so no event comes. kopf removes this annotation again.
    """
    if patch.fns:
        patch.metadata.annotations["kopf.zalando.org/touch-dummy"] = meta["resourceVersion"]


@kopf.on.create(*PAGES, backoff=1)
@kopf.on.update(*PAGES, backoff=1)
def reconcile(
    name: str, namespace: str, spec: kopf.Spec, meta: kopf.Meta, cached_pods: kopf.Index, **_: object
) -> None:
    version = meta["uid"], meta["generation"]
    if BUG == "restore" and version in handled:
        return  # the bug: a restore undoes the work, but not the memory of it
    is_new = write_text(name, namespace, spec["text"], spec["replicas"])
    if is_new or BUG != "crash":  # the bug: after a crash the ConfigMap exists, and the Secret does not
        create_token(name, namespace)
    with unless(409):
        api("ConfigMap").create({"metadata": {"name": name, "labels": {"page": name}}}, PUBLIC)
    if BUG == "lagging-watch":  # the bug: the cache may not have the newest pods yet
        for _ in range(missing := spec["replicas"] - len(cached_pods.get((namespace, name), ()))):
            api("Pod").create(pod(name, {"generateName": f"{name}-"}), namespace)
        if missing > 0:
            raise kopf.TemporaryError("waiting for the pods", delay=1)
    else:
        scale(name, namespace, spec["replicas"])
    handled.add(version)


def write_text(name: str, namespace: str, text: str, replicas: int) -> bool:
    """Create or update the ConfigMap. Return whether it is new."""
    wanted = child(name, {"name": name}, data={"text": text, "replicas": str(replicas)})
    try:
        with unless(404):
            found = api("ConfigMap").get(name, namespace)
            if BUG != "two-leaders":  # the bug: without a version, a late write replaces a newer one
                wanted["metadata"]["resourceVersion"] = found.metadata.resourceVersion
            api("ConfigMap").replace(wanted, name, namespace)
            return False
        api("ConfigMap").create(wanted, namespace)
    except ApiException:
        if BUG != "refused":  # the bug: the error is only logged, so kopf does not try again
            raise
        log.exception("cannot write the text")
    return True


def create_token(name: str, namespace: str) -> None:
    token = {"token": secrets.token_hex()}
    if BUG != "lost-answer":
        with unless(409):
            api("Secret").create(child(name, {"name": name}, stringData=token), namespace)
    elif not api("Secret").get(namespace=namespace, label_selector=f"page={name}").items:
        secret = child(name, {"generateName": f"{name}-"}, stringData=token)
        try:
            api("Secret").create(secret, namespace)
        except ApiException:  # the bug: a request that has failed may have been stored
            api("Secret").create(secret, namespace)


def pod(page: str, metadata: dict) -> dict:
    return child(page, metadata, spec={"containers": [{"name": "web", "image": "nginx:1.27"}]})


def scale(name: str, namespace: str, replicas: int) -> None:
    wanted = [f"{name}-{number}" for number in range(replicas)]
    for one in wanted:
        with unless(409):
            api("Pod").create(pod(name, {"name": one}), namespace)
    for found in api("Pod").get(namespace=namespace, label_selector=f"page={name}").items:
        if found.metadata.name not in wanted:
            with unless(404):
                api("Pod").delete(found.metadata.name, namespace, body=exactly(found))


def remove_entry(name: str, **_: object) -> None:
    with unless(404):
        entry = api("ConfigMap").get(name, PUBLIC)
        api("ConfigMap").delete(name, PUBLIC, body=exactly(entry))


if BUG == "missed-state":  # the bug: without a finalizer, the operator can miss the deletion
    kopf.on.event(*PAGES, when=lambda event, **_: event["type"] == "DELETED")(remove_entry)
else:
    kopf.on.delete(*PAGES, backoff=1)(remove_entry)


def follow_pods() -> None:
    """Keep status.running of all Pages up to date."""
    while True:
        try:
            count_pods()
            for _ in api("Pod").watch(timeout=3600):
                count_pods()
        except ApiException:
            log.exception("cannot count the pods")
        except Exception:
            log.exception("the watch of pods has broken")
            if BUG == "dead-leader":
                return  # the bug: connections break whenever an API server stops
        else:
            if BUG == "silent-watch":
                return  # the bug: a server may close a watch at any time
        time.sleep(0.2)


def count_pods() -> None:
    for page in api("Page").get().to_dict()["items"]:
        name, namespace = page["metadata"]["name"], page["metadata"]["namespace"]
        pods = api("Pod").get(namespace=namespace, label_selector=f"page={name}").items
        running = sum(one.status.phase == "Running" and not one.metadata.deletionTimestamp for one in pods)
        if page.setdefault("status", {}).get("running") != running:
            page["status"]["running"] = running
            api("Page").status.replace(page)
