"""A command goes on only after the owner's decision, and writes exactly the grants that it has shown."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Pod
from controlplane.qd.old_access import grants
from controlplane.qd.old_access.decision import OldAccess, decide
from controlplane.qd.old_access.granting import finish_grants, save_grants
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.reliance import Reliance
from tests.unit.api.support import Cluster, config_map

LABEL = grants.set_label(Namespace(metadata={"name": "default"}), "level", "any")
FOUND = [Reliance("pod a", "is refused", LABEL), Reliance("pod c", "is lost"), Reliance("pod b", "is refused", LABEL)]


def test_without_a_decision_the_list_is_shown_and_the_command_stops():
    said = []
    with pytest.raises(ConfigError, match=r"nothing was changed.*--old-access=keep"):
        decide(FOUND, None, said.append)
    assert said[1:] == [
        "- pod c: is lost",
        "- pod a: is refused",
        "- pod b: is refused",
        "    to keep that access: kubectl label namespace default level=any",
    ]


def test_only_keep_grants_anything():
    assert decide(FOUND, OldAccess.KEEP, print) == [LABEL]
    assert decide(FOUND, OldAccess.END, print) == []


def test_a_cluster_that_relies_on_no_hole_needs_no_decision():
    assert decide([Reliance("others", "may exist", needs_decision=False)], None, print) == []


def test_names_cannot_add_words_to_a_command_or_lines_to_the_list():
    grant = grants.remove_annotations(config_map("a"), ["x; rm -rf ~\nfake"])
    said = []
    decide([Reliance("user \x1b[2J", "", grant)], OldAccess.END, said.append)
    assert said[1:] == [
        "- user \\x1b[2J: ",
        "    to keep that access: kubectl annotate configmap a --namespace=default 'x; rm -rf ~\\nfake-'",
    ]


async def test_saved_grants_are_written_once_and_a_failure_stops_no_other_grant(tmp_path):
    cluster = await Cluster().start()
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(2))
    settings = config_map("settings", a="1", b="2")
    settings.metadata.annotations["old"] = "yes"
    await client.create(settings)
    missing = grants.set_label(config_map("missing"), "a", "b")
    new = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "new", "namespace": "default"}}
    changes = [grants.remove_annotations(settings, ["old"]), grants.remove_fields(settings, ["/data/a"])]
    save_grants(tmp_path, [missing, *changes, grants.create(new)])

    assert await finish_grants(tmp_path, client, print) == [missing]
    changed = await client.get(ConfigMap, "settings", namespace="default")
    assert (dict(changed.metadata.annotations), dict(changed.data)) == ({}, {"b": "2"})

    await client.delete(ConfigMap, "new", namespace="default")
    assert await finish_grants(tmp_path, client, print) == []
    assert [one.metadata.name for one in (await client.list(ConfigMap, namespace="default")).items] == ["settings"]


def test_each_workload_that_can_create_pods_counts_once():
    def meta(name, owner=""):
        owners = [{"uid": owner, "controller": True}] if owner else []
        return {"namespace": "shop", "name": name, "uid": name, "ownerReferences": owners}

    objects = {
        "Deployment": [Deployment(metadata=meta("web"))],
        "ReplicaSet": [ReplicaSet(metadata=meta("web-1", "web"))],
        "Job": [Job(metadata=meta("done"), status={"conditions": [{"type": "Complete", "status": "True"}]})],
        "Pod": [
            Pod(metadata=meta("web-1-a", "web-1")),
            Pod(metadata=meta("db-0", "an operator's object")),
            Pod(metadata=meta("ended"), status={"phase": "Succeeded"}),
        ],
    }
    assert [str(one) for one in OldCluster(objects).pod_sources()] == ["deployment shop/web", "pod shop/db-0"]
