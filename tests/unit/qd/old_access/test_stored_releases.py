"""The stored cluster of every release has the protections of a new cluster, as soon as this release serves it."""

from __future__ import annotations

import itertools
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.api.kinds import BUILT_IN
from controlplane.api.server import ApiServer
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import user
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes, UserInfo, user_named
from controlplane.local.pki import Pki
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.founding import choose_settings
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.running import agent_argv, replica_argv
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.old_access.review import review_snapshot
from controlplane.raft.snapshots import read_snapshot_file
from tests.unit.api.access.access_support import Gate, binding
from tests.unit.api.support import pod
from tests.unit.rest.server_support import Site

RELEASES = sorted(path.parent for path in (Path(__file__).parents[3] / "golden").glob("*/saved.snapshot"))
assert RELEASES
pytestmark = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)

ROLES = ("view", "edit", "admin")
CALLERS = (
    UserInfo("system:anonymous", ("system:unauthenticated",)),
    user_named("without-a-role"),
    user_named("system:serviceaccount:default:default"),
    *map(user_named, ROLES),
)
VERBS = ("get", "list", "create", "update", "delete", "impersonate")
ANONYMOUS_PATHS = ("/api", "/apis/apps/v1", "/openapi/v3", "/api/v1/namespaces/default/pods")
#: The one flag of a new machine that an old one may lack. It lets more callers in, so it is no protection.
OPTIONAL_FLAGS = {"--accept-tokens"}
_of_new_cluster = set()


async def ways_in(folder, snapshot=None):
    """Return everything that the callers may do, and that an administrator's pods may ask for."""
    gate = Gate(folder)
    cluster = gate.cluster
    cluster.api = ApiServer(cluster.kv, clock=cluster.clock, rand=SeededRand(2), certificates=True)
    if snapshot is not None:
        cluster.store.restore(read_snapshot_file(snapshot)[1])
        cluster.raft._shared.index = cluster.store.applied_index
    found = set()
    async with Site(cluster, guarded=True) as site:
        for path in ANONYMOUS_PATHS:
            if (await site.ask("GET", path))[0] == 200:
                found.add(("anonymous", path))
    for role in ROLES:
        await gate.write_directly(binding(role, namespace="default", subject=role))
    cluster.clock.advance(2)
    for caller, kind, verb in itertools.product(CALLERS, BUILT_IN, VERBS):
        if await cluster.api.access.why(caller, Attributes(verb, kind.group, kind.resource, namespace="default")):
            found.add((caller.name, verb, kind.resource))
    try:
        await cluster.create(pod("sees-the-host"))
    except ApiError as error:
        assert "PodSecurity" in error.message  # noqa: PT017 - the outcome is compared
    else:
        found.add(("pod", "image: host"))
    return found


async def test_the_api_allows_nothing_that_a_new_cluster_refuses(release, tmp_path):
    if not _of_new_cluster:
        _of_new_cluster.update(await ways_in(tmp_path / "new"))
    assert ("edit", "create", "pods") in _of_new_cluster
    assert ("pod", "image: host") not in _of_new_cluster
    assert await ways_in(tmp_path / "old", release / "saved.snapshot") - _of_new_cluster == set()


def flags(*command_lines):
    return {word for words in command_lines for word in words if word.startswith("--")}


def test_the_processes_lack_no_flag_of_a_new_cluster(release, tmp_path):
    old = LocalCluster.open(shutil.copytree(release, tmp_path / "old"))
    new = LocalCluster.create(tmp_path / "new", old.spec)
    assert flags(*map(old.argv, old.names)) == flags(*map(new.argv, new.names))

    if (machine := MachineSettings.load(release)) is not None:
        chosen = choose_settings({"name": "m1", "address": "127.0.0.1"}, HostFacts(root=False, no_nftables="no root"))
        tls = Pki(tmp_path).admin
        upgraded, founded = (
            flags(replica_argv(one, tmp_path, tls), agent_argv(one, tmp_path, tls))
            for one in (machine, replace(machine, cluster=chosen.cluster))
        )
        assert founded - upgraded <= OPTIONAL_FLAGS


def test_the_review_lists_the_user_without_a_role_and_the_host_pod_only_in_a_release_with_holes(release):
    found = review_snapshot(release / "saved.snapshot", [user("bob")], local_folder=None, encryption=None)
    has_holes = tuple(map(int, release.name.split("."))) < (0, 10)
    expected = {"user bob": "ClusterRoleBinding", "pod default/golden": "Namespace"} if has_holes else {}
    assert {one.subject: one.grant.kind for one in found if one.needs_decision} == expected
