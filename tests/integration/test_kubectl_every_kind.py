"""The real kubectl creates, changes, diffs and deletes a sample of every served kind, in each of its ways.

The kinds come from discovery, and the samples from ``tests/api_diff``. Each call of kubectl gets all samples at once.
The server has no controllers, so only kubectl changes the objects.
"""

from __future__ import annotations

import copy
import json
import os
import re
import subprocess
from contextlib import closing
from urllib.parse import quote

import pytest

from tests.api_diff import data
from tests.api_diff.sampling import one_of_each_kind, written
from tests.api_diff.servers import Server, namespace_of
from tools.bench.envtest import our_programs, started_like_envtest

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.needs("kubectl", "kubernetes-client")]

MARK = "example.com/mark"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
#: ``tests/api_diff`` sends Bindings only to the subresource of pods.
BINDING = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "to-bind"}, "target": {"name": "node-1"}}
UNBOUND_POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "to-bind"},
    "spec": {"containers": [{"name": "app", "image": "app:1"}]},
}
#: Up to this minor version, kubectl describes a kind only in a beta version, which is not served.
DESCRIBED_IN_BETA = {
    "CronJob": 20, "EndpointSlice": 20, "PodDisruptionBudget": 20, "IPAddress": 32, "ServiceCIDR": 32,
    "VolumeAttributesClass": 33,
}  # fmt: skip
#: The server drops fields of these samples, or adds to their atomic lists. Those values then differ from the last
#: applied ones, so a server-side apply cannot take them over without a conflict. A kube-apiserver does the same.
CHANGED_BY_SERVER = {
    "ClusterRoleBinding", "FlowSchema", "Lease", "Node", "ResourceClaim", "ServiceAccount", "StatefulSet",
    "ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding",
}  # fmt: skip


def kind_of(obj):
    return obj["apiVersion"], obj["kind"]


def marked(objects, value):
    """Return copies of the objects that have a label with this value."""
    return [
        {**one, "metadata": {**one["metadata"], "labels": {**one["metadata"].get("labels", {}), MARK: value}}}
        for one in objects
    ]


class Cluster:
    """Runs kubectl, and checks its results with a client of its own.

    Attributes:
        resources: the entries of discovery, by API version and kind.
        samples: an object for each of these kinds that has a sample.
        stored: the samples of the kinds that can be changed.
    """

    def __init__(self, server, folder):
        self.server, self._folder = server, folder
        self.resources = self._discover()
        fixtures = [one for one in data.fixtures() if "stories." not in one["metadata"]["name"]]
        self.kubectl("create", objects=[self.placed(one) for one in fixtures])
        for spec in (one["spec"] for one in fixtures if one["kind"] == "CustomResourceDefinition"):
            server.wait_for(f"/apis/{spec['group']}/{spec['versions'][0]['name']}/{spec['names']['plural']}")
        self.resources = self._discover()
        whole = [one for one in written() if one.label != "gang"]  # the server drops a field of these samples
        known = [*(copy.deepcopy(one.obj) for one in one_of_each_kind(whole)), BINDING]
        for endpoint in (endpoint for one in known for endpoint in one.get("endpoints", ())):
            # As in Kubernetes, each write with this dropped field raises the generation, so no diff would be empty.
            endpoint.pop("deprecatedTopology", None)
        self.samples = [self.placed(one) for one in known if kind_of(one) in self.resources]
        self.stored = [one for one in self.samples if "patch" in self.resources[kind_of(one)]["verbs"]]

    def _discover(self):
        groups = self.server.send("GET", "/apis").body["groups"]
        roots = ["/api/v1", *(f"/apis/{one['groupVersion']}" for group in groups for one in group["versions"])]
        lists = {root: self.server.send("GET", root).body for root in roots}
        return {
            (listed["groupVersion"], resource["kind"]): resource | {"root": root}
            for root, listed in lists.items()
            for resource in listed["resources"]
            if "/" not in resource["name"]
        }

    def placed(self, obj):
        """Return the object with its namespace, if its kind has namespaces."""
        if not self.resources[kind_of(obj)]["namespaced"]:
            return obj
        return {**obj, "metadata": {**obj.get("metadata", {}), "namespace": namespace_of(obj)}}

    def url(self, obj):
        resource, meta = self.resources[kind_of(obj)], obj["metadata"]
        scope = f"/namespaces/{meta['namespace']}" if resource["namespaced"] else ""
        return f"{resource['root']}{scope}/{resource['name']}/{quote(meta['name'])}"

    def resource_name(self, kind):
        """Return the name of a kind on the command line, with its version and group."""
        group, _, version = kind[0].rpartition("/")
        return f"{self.resources[kind]['name']}.{version}.{group}"

    def kubectl(self, *words, objects=None, code=0, editor=""):
        """Return the standard output and the standard error. ``objects`` are given with ``-f``."""
        if objects is not None:
            (manifest := self._folder / "objects.yaml").write_text(
                "\n---\n".join(map(json.dumps, objects)).join(("---\n", "\n"))
            )
            words = (*words, "-f", str(manifest))
        own = {"KUBECONFIG": str(self.server.kubeconfig), "HOME": str(self._folder), "TMPDIR": str(self._folder)}
        environment = {"PATH": os.environ["PATH"], "KUBE_EDITOR": editor, **own}
        done = subprocess.run(
            ["kubectl", *words], env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        self.server.close()  # the server may have closed the idle connection
        assert done.returncode == code, f"kubectl {' '.join(words)}\n{done.stderr[-6000:]}\n{done.stdout[-3000:]}"
        return done.stdout, done.stderr

    def by_name(self, *words, objects=None, editor=""):
        """Run a command with the names of the samples, once for each namespace. Return the standard output."""
        names = {}
        for obj in objects or self.stored:
            name = f"{self.resource_name(kind_of(obj))}/{obj['metadata']['name']}"
            names.setdefault(namespace_of(obj), []).append(name)
        return "".join(
            self.kubectl(*words, "-n", namespace, *listed, editor=editor)[0] for namespace, listed in names.items()
        )

    def live(self):
        """Return the stored samples that exist."""
        answers = [self.server.send("GET", self.url(one)) for one in self.stored]
        assert {answer.code for answer in answers} <= {200, 404}
        return [answer.body for answer in answers if answer.accepted]

    def without(self, holds):
        """Return the kinds whose object is missing, or fails a condition on its metadata."""
        good = {kind_of(one) for one in self.live() if holds(one["metadata"])}
        return [kind_of(one) for one in self.stored if kind_of(one) not in good]

    def assert_marked(self, value):
        assert self.without(lambda meta: meta.get("labels", {}).get(MARK) == value) == []

    def assert_deleted(self):
        assert [kind_of(one) for one in self.live() if "deletionTimestamp" not in one["metadata"]] == []

    def diff(self, *words, objects, code):
        """Return the added and the removed lines."""
        shown, _ = self.kubectl("diff", *words, objects=objects, code=code)
        return re.findall(r"^[+-] .*", shown, re.MULTILINE)

    def remove_samples(self):
        for obj in self.live():
            self.server.remove(self.url(obj))
        for obj in self.live():
            self.server.wait_for(self.url(obj), lambda answer: answer.code == 404)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("every-kind")
    with started_like_envtest(our_programs(folder / "bin"), folder) as run:
        (folder / "kubeconfig").write_text(run.prepared.kubeconfig())
        with closing(Server(folder / "kubeconfig")) as server:
            yield Cluster(server, folder)


@pytest.fixture
def cluster(running):
    yield running
    running.remove_samples()


def test_every_kind_that_accepts_objects_has_a_sample(cluster):
    writable = {kind for kind, resource in cluster.resources.items() if "create" in resource["verbs"]}
    assert writable - set(map(kind_of, cluster.samples)) == set()
    assert {("v1", "Pod"), ("diff.example.com/v1", "Widget")} <= set(map(kind_of, cluster.stored))


def test_kinds_that_are_not_stored_can_be_created_or_listed(cluster):
    pod = cluster.placed(UNBOUND_POD)
    cluster.kubectl("create", objects=[pod])
    requests = [one for one in cluster.samples if one not in cluster.stored]
    assert len(cluster.kubectl("create", objects=requests)[0].splitlines()) == len(requests)
    assert cluster.server.send("GET", cluster.url(pod)).body["spec"]["nodeName"] == "node-1"
    read_only = [kind for kind, resource in cluster.resources.items() if "create" not in resource["verbs"]]
    cluster.kubectl("get", "--all-namespaces", ",".join(map(cluster.resource_name, read_only)))


def test_dry_runs_and_diffs_of_new_objects_store_nothing(cluster):
    objects = marked(cluster.stored, "new")
    assert cluster.kubectl("create", "--dry-run=server", objects=objects)[0].count("dry run") == len(objects)
    for words in ((), ("--server-side",)):
        assert cluster.diff(*words, objects=objects, code=1).count(f"+    {MARK}: new") == len(objects)
    assert cluster.live() == []


def test_create_get_describe_and_delete_by_name(cluster):
    objects = marked(cluster.stored, "created")
    cluster.kubectl("create", objects=objects)
    cluster.assert_marked("created")
    assert cluster.by_name("get", "-o", "wide", "--show-labels").count(f"{MARK}=created") == len(objects)
    kinds = ",".join(cluster.resource_name(kind_of(one)) for one in objects)
    listed = json.loads(cluster.kubectl("get", kinds, "-A", "-l", f"{MARK}=created", "-o", "json")[0])["items"]
    assert set(map(kind_of, listed)) == set(map(kind_of, objects))
    version = json.loads(cluster.kubectl("version", "--client", "-o", "json")[0])["clientVersion"]
    objects = [one for one in objects if int(version["minor"].rstrip("+")) > DESCRIBED_IN_BETA.get(one["kind"], 0)]
    described = re.findall(r"^Name:\s+(\S+)", cluster.by_name("describe", objects=objects), re.MULTILINE)
    assert sorted(described) == sorted(one["metadata"]["name"] for one in objects)
    cluster.by_name("delete", "--wait=false")
    cluster.assert_deleted()


def test_replace_patch_label_annotate_and_edit(cluster):
    objects = marked(cluster.stored, "created")
    cluster.kubectl("create", objects=objects)
    cluster.kubectl("replace", objects=marked(cluster.live(), "replaced"))
    cluster.assert_marked("replaced")

    def patch(type_, body, objects=objects):
        cluster.kubectl("patch", "--type", type_, "-p", json.dumps(body), objects=objects)

    patch("merge", {"metadata": {"labels": {MARK: "merge"}}})
    cluster.assert_marked("merge")
    patch("json", [{"op": "replace", "path": f"/metadata/labels/{MARK.replace('/', '~1')}", "value": "json"}])
    cluster.assert_marked("json")
    custom = [one for one in objects if one["apiVersion"].startswith("diff.example.com/")]  # they have no such patches
    patch("strategic", {"metadata": {"labels": {MARK: "strategic"}}}, [one for one in objects if one not in custom])
    assert cluster.without(lambda meta: meta["labels"][MARK] == "strategic") == list(map(kind_of, custom))

    cluster.kubectl("label", "--overwrite", f"{MARK}=labelled", objects=objects)
    cluster.assert_marked("labelled")
    cluster.kubectl("annotate", f"{MARK}=annotated", objects=objects)
    assert cluster.without(lambda meta: meta["annotations"][MARK] == "annotated") == []
    cluster.by_name("edit", editor="sed -i s/labelled/edited/")
    cluster.assert_marked("edited")


def test_client_side_apply_diff_and_delete_by_file(cluster):
    cluster.kubectl("create", "--save-config", objects=marked(cluster.stored, "first"))
    assert cluster.without(lambda meta: LAST_APPLIED in meta["annotations"]) == []
    objects = marked(cluster.stored, "second")
    assert cluster.diff(objects=objects, code=1).count(f"+    {MARK}: second") == len(objects)
    cluster.assert_marked("first")
    cluster.kubectl("apply", objects=objects)
    cluster.assert_marked("second")
    cluster.diff(objects=objects, code=0)
    cluster.kubectl("apply", objects=cluster.stored)
    cluster.assert_marked(None)
    cluster.kubectl("delete", "--wait=false", objects=objects)
    cluster.assert_deleted()


def test_server_side_apply_diff_and_conflicts(cluster):
    apply = ("apply", "--server-side")
    cluster.kubectl(*apply, objects=marked(cluster.stored, "first"))
    objects = marked(cluster.stored, "second")
    assert cluster.diff("--server-side", objects=objects, code=1).count(f"+    {MARK}: second") == len(objects)
    cluster.assert_marked("first")
    cluster.kubectl(*apply, objects=objects)
    cluster.assert_marked("second")
    cluster.diff("--server-side", objects=objects, code=0)

    objects = marked(cluster.stored, "other")
    _, refused = cluster.kubectl(*apply, "--field-manager=other", objects=objects, code=1)
    assert refused.count(f".metadata.labels.{MARK}") == len(objects)
    cluster.assert_marked("second")
    cluster.kubectl(*apply, "--field-manager=other", "--force-conflicts", objects=objects)
    cluster.assert_marked("other")
    cluster.kubectl(*apply, "--field-manager=other", objects=cluster.stored)
    cluster.assert_marked(None)


def test_objects_move_from_client_side_to_server_side_apply_and_back(cluster):
    cluster.kubectl("apply", objects=marked(cluster.stored, "client"))
    cluster.assert_marked("client")
    objects = marked(cluster.stored, "server")
    _, refused = cluster.kubectl("apply", "--server-side", objects=objects, code=1)
    assert MARK not in refused
    assert {kind for _, kind in cluster.without(lambda meta: meta["labels"][MARK] == "server")} == CHANGED_BY_SERVER
    conflicting = [one for one in objects if one["kind"] in CHANGED_BY_SERVER]
    cluster.kubectl("apply", "--server-side", "--force-conflicts", objects=conflicting)
    cluster.assert_marked("server")
    assert cluster.without(lambda meta: f'"{MARK}":"server"' in meta["annotations"][LAST_APPLIED]) == []
    cluster.kubectl("apply", objects=cluster.stored)
    cluster.assert_marked(None)
