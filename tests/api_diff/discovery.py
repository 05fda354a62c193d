"""Compare discovery verb by verb, and check that both servers serve the same methods for each resource in it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tests.api_diff.cases import Run
from tests.api_diff.paths import METHODS, verdicts
from tests.api_diff.results import Case
from tests.api_diff.servers import JSON, MERGE_PATCH, NAMESPACE, Answer, Request
from tests.api_diff.values import Object

_AGGREGATED: Final = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
_NOTHING: Final = {"labelSelector": "nobody=has-this"}


def run_discovery(run: Run) -> None:
    if not run.wants("", ""):
        return
    tops = [run.pair.ask(Request("GET", top, accept=_AGGREGATED)) for top in ("/api", "/apis")]
    theirs, ours = (
        dict(one for answer in answers for one in _aggregated(answer)) for answers in zip(*tops, strict=True)
    )
    _compare(run, "aggregated", theirs, ours)
    for root in sorted({root for root, _ in theirs} & {root for root, _ in ours}):
        _compare(run, "listed", *(dict(_listed(root, answer)) for answer in run.pair.ask(Request("GET", root))))
    for root, resource in sorted(theirs.keys() & ours.keys()):
        if run.wants("", f"{root}/{resource}"):
            _try_methods(run, root, resource, is_namespaced=theirs[root, resource]["namespaced"])


def _aggregated(answer: Answer) -> Iterator[tuple[tuple[str, str], Object]]:
    for group in answer.body["items"]:
        name = group["metadata"].get("name")
        for version in group["versions"]:
            root = f"/apis/{name}/{version['version']}" if name else f"/api/{version['version']}"
            for row in version.get("resources", ()):
                namespaced = row["scope"] == "Namespaced"
                yield (root, row["resource"]), _entry(row, namespaced=namespaced)
                for part in row.get("subresources", ()):
                    yield (root, f"{row['resource']}/{part['subresource']}"), _entry(part, namespaced=namespaced)


def _listed(root: str, answer: Answer) -> Iterator[tuple[tuple[str, str], Object]]:
    for row in answer.body["resources"]:
        yield (root, row["name"]), _entry(row, namespaced=row["namespaced"])


def _entry(row: Object, *, namespaced: bool) -> Object:
    return {"namespaced": namespaced, **dict.fromkeys(row["verbs"], "served")}


def _compare(run: Run, form: str, *servers: dict[tuple[str, str], Object]) -> None:
    """A resource that only one server lists counts as a request that only this server accepts."""
    for key in sorted({key for server in servers for key in server}):
        theirs, ours = (Answer(200, server[key]) if key in server else Answer(404, {}) for server in servers)
        run.results.add(Case("discovery", "", f"{form} {'/'.join(key)}", (key[1],), ()), (theirs, ours))


def _try_methods(run: Run, root: str, resource: str, *, is_namespaced: bool) -> None:
    """Send every method for a missing object, and for a collection without matches. Nothing can change."""
    name, _, part = resource.partition("/")
    collection = f"{root}/namespaces/{NAMESPACE}/{name}" if is_namespaced else f"{root}/{name}"
    urls = [f"{collection}/missing/{part}"] if part else [collection, f"{collection}/missing", f"{root}/{name}"]
    for url in dict.fromkeys(urls):
        for method in METHODS:
            request = Request(method, url, media=MERGE_PATCH if method == "PATCH" else JSON, query=_NOTHING)
            theirs, ours = (_routed(answer) for answer in verdicts(run.pair.ask(request)))
            run.results.add(Case("method", "", f"{method} {url}", (resource,), ()), (theirs, ours))


def _routed(answer: Answer) -> Answer:
    """Reduce an answer to whether the method is served. The other modes compare the answers to incomplete requests."""
    return answer if answer.code == 405 else Answer(200, {})
