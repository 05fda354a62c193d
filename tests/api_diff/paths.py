"""Send every method to every form of path, and compare the verdict and what is left in the store.

Scripts produce the odd forms by accident, for example with a variable that is not set. The requests are no dry runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from tests.api_diff.cases import Run
from tests.api_diff.results import Case
from tests.api_diff.servers import JSON, MERGE_PATCH, NAMESPACE, Answer, Answers, Pair, Request
from tests.api_diff.values import Object, changed

METHODS: Final = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE")
_READS: Final = METHODS[:3]
_OTHER_NAMESPACE: Final = "api-diff-limited"
#: Every request has this selector, so a deletion of a collection spares the fixtures and the servers' own objects.
_SELECTOR: Final = {"labelSelector": "test=paths"}
_TEMPLATE: Final = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
_WORKLOAD: Final = {"selector": {"matchLabels": {"a": "b"}}, "template": _TEMPLATE}
#: A kind for each way of routing: of the core group, of another group or custom, each with and without namespaces.
_KINDS: Final = (
    {"apiVersion": "v1", "kind": "Pod", "spec": _TEMPLATE["spec"]},
    {"apiVersion": "v1", "kind": "Namespace"},
    {"apiVersion": "v1", "kind": "Node"},
    {"apiVersion": "apps/v1", "kind": "Deployment", "spec": _WORKLOAD},
    {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole"},
    {"apiVersion": "diff.example.com/v1", "kind": "Widget", "spec": {"id": "a"}},
    {"apiVersion": "diff.example.com/v1", "kind": "Planet"},
)
#: These kinds get every form, even in a run that takes only some samples.
_ALWAYS: Final = ("Pod", "Namespace")
#: ROOT is the API version, SCOPE the kind's namespace if it has one, and WRONG a namespace only if it has none.
_FORMS: Final = (
    "ROOT/SCOPE/KINDS", "ROOT/SCOPE/KINDS/", "ROOT/SCOPE/KINDS//", "ROOT/SCOPE/KINDS/%20", "ROOT/SCOPE/KINDS/%2F",
    "ROOT/SCOPE/KINDS/.", "ROOT/SCOPE/KINDS/..", "ROOT/SCOPE/KINDS/%2E%2E",
    "ROOT/SCOPE/KINDS/target", "ROOT/SCOPE/KINDS/target/", "ROOT/SCOPE/KINDS/target//", "ROOT/SCOPE/KINDS//target",
    "ROOT/SCOPE/KINDS/./target", "ROOT/SCOPE/KINDS/target/.", "ROOT/SCOPE/KINDS/target/..", "ROOT/SCOPE/KINDS%2Ftarget",
    "ROOT/SCOPE/KINDS/target/status", "ROOT/SCOPE/KINDS/target/status/", "ROOT/SCOPE/KINDS/target//status",
    "ROOT/SCOPE/KINDS//status", "ROOT/SCOPE/KINDS/target/status/more", "ROOT/SCOPE/KINDS/target/unknown",
    "ROOT/SCOPE//KINDS", "ROOT/SCOPE//KINDS/target", "ROOT//SCOPE/KINDS", "/ROOT/SCOPE/KINDS",
    "ROOT/WRONG/KINDS", "ROOT/WRONG/KINDS/", "ROOT/WRONG/KINDS/target", "ROOT/WRONG/KINDS/target/status",
    "ROOT/namespaces//KINDS", "ROOT/namespaces//KINDS/", "ROOT/namespaces//KINDS/target", "ROOT/namespaces/KINDS",
    "ROOT/namespaces/./KINDS", "ROOT/namespaces/../KINDS", "ROOT/namespaces/%20/KINDS", "ROOT/namespaces/missing/KINDS",
    "ROOT/watch/SCOPE/KINDS", "ROOT/watch/SCOPE/KINDS/", "ROOT/watch/SCOPE/KINDS/target", "ROOT/watch/WRONG/KINDS",
    "ROOT/watch/SCOPE/KINDS/target/status", "ROOT/watch/namespaces//KINDS", "ROOT/SCOPE/watch/KINDS",
)  # fmt: skip
#: Selectors that are incomplete or unsupported. If a server ignored one, it would delete the whole collection.
_BAD_SELECTORS: Final = (
    *(("labelSelector", text) for text in ("", "=", "!", "!=", "=a", "a=", "a in", "a in ()", "a notin ()", "a>", "*")),
    *(("fieldSelector", text) for text in (
        " ", ",", "=", "!=", "=a", "metadata.name", "metadata.name=", "metadata.name in (a)", "metadata.uid!=a", "a!=b",
    )),
)  # fmt: skip
#: Paths that name no stored kind.
_OTHERS: Final = (
    "/api", "/api/", "/api//v1", "/api/v1", "/api/v1/", "/api/v1/watch", "/apis", "/apis/", "/apis//v1", "/apis/v1",
    "/apis/apps", "/apis/apps/", "/apis/apps//deployments", "/apis/apps/v1", "/apis/apps/v1/", "/apis//v1/pods",
    "/apis/diff.example.com", "/apis/diff.example.com/v1", "/api/apps/v1/deployments", "/api/v1/bindings",
    "/api/v1/namespaces//bindings", "/apis/authentication.k8s.io/v1/selfsubjectreviews/name",
    "/apis/authorization.k8s.io/v1/localsubjectaccessreviews", "/version",
)  # fmt: skip


def run_paths(run: Run) -> None:
    for template in _KINDS:
        if run.wants(template["kind"], ""):
            _run_kind(run, _Stock(run.pair, template))
    for path in _OTHERS if run.wants("", "") else ():
        for method in METHODS:
            case = Case("path", "", f"{method} {path}", (path,), ())
            run.results.add(case, verdicts(run.pair.ask(Request(method, path))))


def verdicts(answers: Answers) -> Answers:
    """Reduce answers to their codes. The other modes compare objects, reasons and details."""
    theirs, ours = (Answer(one.code, {} if one.accepted else {"message": str(one)}) for one in answers)
    return theirs, ours


def _run_kind(run: Run, stock: _Stock) -> None:
    stock.renew()
    for form in _FORMS:
        if not run.wants(stock.kind, "" if stock.kind in _ALWAYS else form):
            continue
        for method in METHODS:
            theirs, ours = (stock.request(method, form, target) for target in stock.targets)
            _try(run, stock, Case("path", stock.kind, f"{method} {ours.url}", (form,), (repr(ours),)), theirs, ours)
    for name, selector in _BAD_SELECTORS if stock.kind in ("Pod", "Planet") else ():
        request = stock.request("DELETE", "ROOT/SCOPE/KINDS", stock.targets[0])
        request = replace(
            request, query={**_SELECTOR, name: f"test=paths,{selector}" if name in _SELECTOR else selector}
        )
        _try(run, stock, Case("path", stock.kind, f"DELETE with {name} {selector}", (name,), ()), request, request)
    stock.clear()


def _try(run: Run, stock: _Stock, case: Case, theirs: Request, ours: Request) -> None:
    answers = verdicts(run.pair.ask(theirs, ours))
    run.results.add(case, answers)
    if ours.method in _READS:
        return
    left = stock.left()
    wanted = left[0] if answers[1].accepted else stock.at_first[0]  # a refused request must change nothing
    run.results.add(replace(case, mode="store after a path"), (wanted, left[1]))
    if left != stock.at_first:
        stock.renew()


class _Stock:
    """The objects of one kind on both servers: the target of the requests, and a neighbour in each namespace."""

    def __init__(self, pair: Pair, template: Object) -> None:
        self._pair = pair
        self._template = template
        self.kind = template["kind"]
        collection = pair.collection(template)
        self._is_namespaced = f"/{NAMESPACE}/" in collection
        self._root, _, self._resource = collection.replace(f"/namespaces/{NAMESPACE}", "").rpartition("/")
        self.targets: Sequence[Object] = ()
        self.at_first: Answers

    def _new(self, name: str, namespace: str = NAMESPACE) -> Object:
        scope = {"namespace": namespace} if self._is_namespaced else {}
        return {**self._template, "metadata": {"name": name, **scope, "labels": {"test": "paths"}}}

    def _listed(self) -> Answers:
        return self._pair.ask(Request("GET", f"{self._root}/{self._resource}", query=_SELECTOR))

    def clear(self) -> None:
        for server, listed in zip(self._pair.servers, self._listed(), strict=True):
            for item in listed.body["items"]:
                server.remove(self._pair.url({**self._template, "metadata": item["metadata"]}))

    def renew(self) -> None:
        self.clear()
        objects = (self._new("target"), self._new("neighbour"), self._new("stranger", _OTHER_NAMESPACE))
        created = [self._pair.ask(Request("POST", self._pair.collection(obj), obj)) for obj in objects]
        self.targets = [answer.body for answer in created[0]]
        self.at_first = self.left()

    def left(self) -> Answers:
        """Describe the objects that each server has now."""
        theirs, ours = (Answer(200, {"left": " ".join(_described(one.body["items"]))}) for one in self._listed())
        return theirs, ours

    def request(self, method: str, form: str, target: Object) -> Request:
        """Make a request that changes an object if the server takes the path for a valid one."""
        scope, wrong = f"namespaces/{NAMESPACE}/", ""
        if not self._is_namespaced:
            scope, wrong = wrong, scope
        url = form.replace("ROOT", self._root).replace("KINDS", self._resource)
        url = url.replace("SCOPE/", scope).replace("WRONG/", wrong)
        bodies = {
            "POST": self._new("new"),
            "PUT": changed(target, ("metadata", "labels", "changed"), "yes"),
            "PATCH": {"metadata": {"labels": {"changed": "yes"}}},
        }
        return Request(method, url, bodies.get(method), MERGE_PATCH if method == "PATCH" else JSON, _SELECTOR)


def _described(items: Sequence[Object]) -> Iterator[str]:
    for meta in (item["metadata"] for item in items):
        yield f"{meta.get('namespace', '')}/{meta['name']}"
        if "changed" in meta["labels"]:
            yield "(changed)"
        if "deletionTimestamp" in meta:
            yield "(terminating)"
