"""Paginated lists, and watches."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.conformance.support import Watching

MANY, PIECE = 400, 17


@pytest.fixture
def templates(api, ns):
    """The path of 400 PodTemplates."""
    path = f"/api/v1/namespaces/{ns}/podtemplates"
    body = {"template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x"}]}}}
    with ThreadPoolExecutor(6) as pool:
        list(
            pool.map(
                lambda i: api.ok("POST", path, {**body, "metadata": {"name": f"template-{i:04}"}}, timeout=60),
                range(MANY),
            )
        )
    return path


def rest(api, path, answer, limit, seen, version):
    """Read all remaining pages. Each page has the number of remaining items, and the same resource version."""
    while True:
        names = [o["metadata"]["name"] for o in answer["items"]]
        assert 0 < len(names) <= limit
        assert answer["metadata"]["resourceVersion"] == version
        seen.extend(names)
        assert answer["metadata"].get("remainingItemCount", 0) == MANY - len(seen)
        if not answer["metadata"].get("continue"):
            return
        answer = api.ok("GET", f"{path}?limit={limit}&continue={answer['metadata']['continue']}")


def test_chunks(api, templates):
    """[sig-api-machinery] Servers with support for API chunking should return chunks of results for list calls"""
    first, seen = api.ok("GET", f"{templates}?limit={PIECE}"), []
    rest(api, templates, first, PIECE, seen, first["metadata"]["resourceVersion"])
    assert seen == [f"template-{i:04}" for i in range(MANY)]
    whole = api.ok("GET", templates)
    assert len(whole["items"]) == MANY
    assert not whole["metadata"].get("continue")


def maps(ns):
    return f"/api/v1/namespaces/{ns}/configmaps"


def write(api, ns, name, n, label="a", verb="PUT"):
    body = {"metadata": {"name": name, "labels": {"watch": label}}, "data": {"n": str(n)}}
    return api.ok("POST" if verb == "POST" else "PUT", maps(ns) + ("" if verb == "POST" else f"/{name}"), body)[
        "metadata"
    ]["resourceVersion"]


def told(events):
    return [(kind, o["metadata"]["name"], (o.get("data") or {}).get("n")) for kind, o in events]


def test_several_watchers(api, ns):
    """[sig-api-machinery] Watchers should observe add, update, and delete watch notifications on configmaps"""
    a, b, both = [
        Watching(api, f"{maps(ns)}?watch=1&labelSelector=watch%20in%20({labels})") for labels in ("a", "b", "a,b")
    ]
    time.sleep(2)
    for label in "ab":
        write(api, ns, label, 0, label, "POST")
        for n in (1, 2):
            write(api, ns, label, n, label)
        api.ok("DELETE", f"{maps(ns)}/{label}")
    of = {
        label: [("ADDED", label, "0"), ("MODIFIED", label, "1"), ("MODIFIED", label, "2"), ("DELETED", label, "2")]
        for label in "ab"
    }
    for watching, wanted in ((a, of["a"]), (b, of["b"]), (both, of["a"] + of["b"])):
        api.wait(lambda w=watching, e=wanted: len(w.seen) >= len(e), 20, "all events")
        assert told(watching.seen) == wanted
        watching.ended = True


def test_from_version(api, ns):
    """[sig-api-machinery] Watchers should be able to start watching from a specific resource version"""
    write(api, ns, "one", 0, verb="POST")
    since = write(api, ns, "one", 1)
    write(api, ns, "one", 2)
    api.ok("DELETE", f"{maps(ns)}/one")
    seen = api.watch(
        f"{maps(ns)}?watch=1&labelSelector=watch%3Da&resourceVersion={since}", 20, lambda kind, _: kind == "DELETED"
    )
    assert told(seen) == [("MODIFIED", "one", "2"), ("DELETED", "one", "2")]


def test_reopened(api, ns):
    """[sig-api-machinery] Watchers should be able to restart watching from the last resource version observed by the
    previous watch"""
    start = api.ok("GET", maps(ns))["metadata"]["resourceVersion"]
    path = f"{maps(ns)}?watch=1&labelSelector=watch%3Da&resourceVersion="
    write(api, ns, "one", 0, verb="POST")
    write(api, ns, "one", 1)
    first = api.watch(path + start, 20, lambda kind, _: kind == "MODIFIED")
    write(api, ns, "one", 2)
    api.ok("DELETE", f"{maps(ns)}/one")
    second = api.watch(path + first[-1][1]["metadata"]["resourceVersion"], 20, lambda kind, _: kind == "DELETED")
    assert told(first) == [("ADDED", "one", "0"), ("MODIFIED", "one", "1")]
    assert told(second) == [
        ("MODIFIED", "one", "2"),
        ("DELETED", "one", "2"),
    ]


def test_label_changed(api, ns):
    """[sig-api-machinery] Watchers should observe an object deletion if it stops meeting the requirements of the
    selector"""
    watching = Watching(api, f"{maps(ns)}?watch=1&labelSelector=watch%3Da")
    time.sleep(2)
    write(api, ns, "one", 0, verb="POST")
    write(api, ns, "one", 1)
    write(api, ns, "one", 2, label="other")
    write(api, ns, "one", 3, label="other")
    time.sleep(3)
    assert [kind for kind, _ in watching.seen] == ["ADDED", "MODIFIED", "DELETED"]
    write(api, ns, "one", 4)
    write(api, ns, "one", 5)
    api.ok("DELETE", f"{maps(ns)}/one")
    api.wait(lambda: len(watching.seen) >= 6, 20, "six events")
    watching.ended = True
    assert [(k, n) for k, _, n in told(watching.seen)][3:] == [("ADDED", "4"), ("MODIFIED", "5"), ("DELETED", "5")]


def test_same_order(api, ns):
    """[sig-api-machinery] Watchers should receive events on concurrent watches in same order"""
    start, stop = api.ok("GET", maps(ns))["metadata"]["resourceVersion"], threading.Event()

    def writes():
        for i in range(10_000):
            if stop.is_set():
                return
            name = f"map-{i % 5}"
            if i // 5 % 4 == 0:
                api.ok("POST", maps(ns), {"metadata": {"name": name}})
            elif i // 5 % 4 == 3:
                api.ok("DELETE", f"{maps(ns)}/{name}")
            else:
                api.ok("PUT", f"{maps(ns)}/{name}", {"metadata": {"name": name}, "data": {"i": str(i)}})

    writer = threading.Thread(target=writes)
    writer.start()
    try:
        wanted = [
            o["metadata"]["resourceVersion"]
            for _, o in api.watch(
                f"{maps(ns)}?watch=1&resourceVersion={start}", 60, lambda k, o, n=[0]: n.append(0) or len(n) > 100
            )
        ]
        assert len(wanted) >= 100

        def from_there(at):
            count = min(30, len(wanted) - at - 1)
            seen = api.watch(
                f"{maps(ns)}?watch=1&resourceVersion={wanted[at]}",
                30,
                lambda k, o, n=[0]: n.append(0) or len(n) > count,
            )
            return [o["metadata"]["resourceVersion"] for _, o in seen] == wanted[at + 1 : at + 1 + count]

        with ThreadPoolExecutor(6) as pool:
            assert all(pool.map(from_there, range(0, 90, 5)))
    finally:
        stop.set()
        writer.join()
