"""The cloud provider for a single machine: its instances, zones and addresses."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from controlplane.base.errors import ConfigError
from controlplane.cloud import local
from controlplane.cloud.__main__ import main
from controlplane.cloud.local import LocalProvider
from controlplane.cloud.provider import CloudError, NodeGroup, load_provider
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.unit.controllers.objects import node


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "cluster.json").write_text(
        json.dumps({"replicas": [{}, {}], "nodes": [{"name": "node-1"}, {"name": "node-2"}]})
    )
    path = tmp_path / "cloud.yaml"
    path.write_text("loadBalancers: 127.16.9.0/30\ninstances: cluster.json\nzones: [a, b]\n")
    return path


def service(uid: str, address: str = "", *, had: str = "") -> Service:
    made = Service()
    made.metadata.uid = uid
    made.spec.loadBalancerIP = address
    if had:
        made.status.loadBalancer.ingress.add(ip=had)
    return made


async def addresses(provider: LocalProvider, *services: Service) -> list[str]:
    return [ingress.ip for one in services for ingress in await provider.load_balancers.ensure(one, [])]


async def test_instances_are_the_nodes_of_the_plan_in_zones_in_turn(config: Path) -> None:
    provider = LocalProvider(config)
    found = [await provider.instance(node(name)) for name in ("node-1", "node-2", "by-hand")]
    assert [one and (one.provider_id, one.zone, one.region) for one in found] == [
        ("local://node-1", "a", "local"),
        ("local://node-2", "b", "local"),
        None,
    ]


async def test_the_files_are_parsed_again_only_after_a_change(config: Path) -> None:
    """Regression: a new manager parsed the files for each of 1,000 nodes, which delayed its controllers for seconds."""
    provider = LocalProvider(config)
    with mock.patch.object(local, "read_settings", wraps=local.read_settings) as parse:
        assert not any([await provider.instance(node("node-3")) for _ in range(20)])
    assert parse.call_count == 2
    (config.parent / "cluster.json").write_text(json.dumps({"replicas": [{}], "nodes": [{"name": "node-3"}]}))
    assert await provider.instance(node("node-3")) is not None


async def test_there_are_as_many_zones_as_replicas_if_none_are_named(config: Path) -> None:
    config.write_text("instances: cluster.json\n")  # noqa: ASYNC240
    found = [await LocalProvider(config).instance(node(f"node-{number}")) for number in (1, 2)]
    assert [one and one.zone for one in found] == ["zone-1", "zone-2"]


@pytest.mark.parametrize("plan", ["", "[]", "{", '{"nodes": 1}', '{"nodes": [1]}', "[" * 100_000])
async def test_a_plan_that_cannot_be_read_says_nothing_about_any_instance(config: Path, plan: str) -> None:
    provider = LocalProvider(config)
    (config.parent / "cluster.json").write_text(plan)
    with pytest.raises(CloudError):
        await provider.instance(node("node-1"))
    (config.parent / "cluster.json").unlink()
    with pytest.raises(CloudError):
        await provider.instance(node("node-1"))


async def test_each_service_has_an_address_of_its_own_until_it_is_removed(config: Path) -> None:
    provider = LocalProvider(config)
    first, second, third = service("1"), service("2"), service("3")
    assert await addresses(provider, first, second, first) == ["127.16.9.1", "127.16.9.2", "127.16.9.1"]
    with pytest.raises(CloudError, match=r"all addresses of 127.16.9.0/30 are in use"):
        await addresses(provider, third)
    await provider.load_balancers.remove(first)
    assert await addresses(provider, third) == ["127.16.9.1"]


async def test_a_new_leader_leaves_services_the_addresses_they_have(config: Path) -> None:
    assert await addresses(LocalProvider(config), service("2", had="127.16.9.1"), service("1")) == [
        "127.16.9.1",
        "127.16.9.2",
    ]


async def test_a_service_keeps_its_address_though_the_settings_could_not_be_read_for_a_moment(config: Path) -> None:
    """Regression: the next Service got the address, and the first Service's clients were connected to the other one."""
    provider, plan = LocalProvider(config), config.parent / "cluster.json"
    text = plan.read_text()
    plan.write_text("")
    with pytest.raises(CloudError):
        await addresses(provider, service("1", had="127.16.9.1"))
    plan.write_text(text)
    assert await addresses(provider, service("2"), service("1", had="127.16.9.1")) == ["127.16.9.2", "127.16.9.1"]


async def test_an_address_asked_for_is_given_once_and_within_the_range(config: Path) -> None:
    provider = LocalProvider(config)
    assert await addresses(provider, service("1", "127.16.9.2")) == ["127.16.9.2"]
    for wrong, said in (
        ("127.16.9.2", "is used by another Service"),
        ("10.0.0.1", "is not in the range"),
        ("x", "is not in"),
    ):
        with pytest.raises(CloudError, match=said):
            await addresses(provider, service("2", wrong))


async def test_another_range_gives_new_addresses(config: Path) -> None:
    provider = LocalProvider(config)
    assert await addresses(provider, service("1")) == ["127.16.9.1"]
    config.write_text("loadBalancers: 127.17.0.0/24\n")  # noqa: ASYNC240
    assert await addresses(provider, service("1", had="127.16.9.1")) == ["127.17.0.1"]


async def test_the_plan_is_a_group_that_qd_makes_larger_and_smaller(config: Path) -> None:
    class Scripted(LocalProvider):
        said = 'echo "$QD_FOLDER $*" >> "$QD_FOLDER/said"; test "$3" != node-9 || { echo no >&2; exit 1; }'
        qd = ("/bin/sh", "-c", said, "qd")

    groups = Scripted(config).node_groups
    assert await groups.list() == []
    config.write_text("instances: cluster.json\nnodes: {min: 1, max: 4}\n")  # noqa: ASYNC240
    assert await groups.list() == [NodeGroup("nodes", ("node-1", "node-2"), 1, 4)]
    await groups.grow("nodes")
    await groups.remove("nodes", node("node-2"))
    with pytest.raises(CloudError, match="qd local remove-node: no"):
        await groups.remove("nodes", node("node-9"))
    said = (config.parent / "said").read_text().splitlines()
    assert said[:2] == [f"{config.parent} local add-node", f"{config.parent} local remove-node node-2"]


async def test_a_group_that_was_removed_from_the_file_does_not_grow(config: Path) -> None:
    """A scan may have listed the group just before ``qd chaos heal`` removed it and its nodes."""

    class Scripted(LocalProvider):
        qd = ("/bin/sh", "-c", 'touch "$QD_FOLDER/grown"')

    with pytest.raises(CloudError, match="node group nodes is no longer in"):
        await Scripted(config).node_groups.grow("nodes")
    assert not (config.parent / "grown").exists()


async def test_a_frozen_qd_is_killed_so_that_it_does_not_keep_the_lock_of_the_plan(config: Path) -> None:
    class Scripted(LocalProvider):
        qd = ("/bin/sh", "-c", "kill -STOP $$")
        qd_s_max = 0.1

    config.write_text("instances: cluster.json\nnodes: {min: 1, max: 4}\n")  # noqa: ASYNC240
    with pytest.raises(CloudError, match="timed out"):
        await asyncio.wait_for(Scripted(config).node_groups.grow("nodes"), 60)


async def test_the_timers_of_the_group_come_from_the_file(config: Path) -> None:
    config.write_text(  # noqa: ASYNC240
        "instances: cluster.json\nnodes: {min: 1, max: 4, scanInterval: 1s, newPodScaleUpDelay: 0, "
        "scaleDownUnneededTime: 1m30s, scaleDownDelayAfterAdd: 5s, scaleDownUtilizationThreshold: 0.9, "
        "maxNodeProvisionTime: 1h, maxPodEvictionTime: 2.5s}\n"
    )
    (group,) = await LocalProvider(config).node_groups.list()
    assert group == NodeGroup("nodes", ("node-1", "node-2"), 1, 4, 1, 0, 90, 5, 0.9, 3600, 2.5)
    assert group.zones == ("zone-1", "zone-2")


@pytest.mark.parametrize(
    ("setting", "said"),
    [
        ("scanInterval: 5", "nodes.scanInterval: must be a duration with its unit"),
        ("scanInterval: 0s", "must be at least 1s"),
        ("scanInterval: 1h", "must be at most 600s"),
        ("scaleDownUnneededTime: -1s", "must be a duration"),
        ("scaleDownUtilizationThreshold: 50", "must be a share from 0 to 1"),
        ("scale-down-unneeded-time: 1s", "did you mean 'scaleDownUnneededTime'"),
    ],
)
def test_an_invalid_timer_is_refused_with_its_name(config: Path, setting: str, said: str) -> None:
    config.write_text(f"nodes: {{min: 1, max: 2, {setting}}}\n")
    with pytest.raises(ConfigError, match=said):
        LocalProvider(config)


def test_programs_that_add_and_remove_nodes_keep_the_changes_of_each_other(tmp_path: Path) -> None:
    class Idle(LocalCluster):
        def start(self, name: str) -> int:
            return 0

    Idle.create(tmp_path, plan(replicas=1, nodes=1, port_base=22000, tls=False))
    first, second, third, fourth = (Idle.open(tmp_path) for _ in range(4))
    assert (first.add_node().name, second.add_node().name) == ("node-2", "node-3")
    third.remove_node("node-1")
    fourth.add_replica()
    assert [one.name for one in Idle.open(tmp_path).spec.nodes] == ["node-2", "node-3"]


async def test_a_command_runs_to_its_end_when_the_leader_stops(config: Path) -> None:
    """Otherwise an agent could be in the plan without having been started."""

    class Scripted(LocalProvider):
        qd = ("/bin/sh", "-c", 'cd "$QD_FOLDER"; touch begun; until test -e go; do sleep 0.01; done; touch ended')

    async def appears(name: str) -> None:
        while not (config.parent / name).exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    config.write_text("instances: cluster.json\nnodes: {min: 1, max: 4}\n")  # noqa: ASYNC240
    growing = asyncio.create_task(Scripted(config).node_groups.grow("nodes"))
    await appears("begun")
    growing.cancel()
    await asyncio.wait([growing])
    (config.parent / "go").touch()
    await asyncio.wait_for(appears("ended"), 30)


@pytest.mark.parametrize(
    "text", ["loadBalancers: 10.0.0.0/99", "zones: 3", "balancers: 1", "- 1", "a: b: c", "zones: [", "nodes: 3"]
)
def test_a_file_that_is_no_good_is_refused_by_name(config: Path, text: str) -> None:
    config.write_text(text)
    with pytest.raises(ConfigError, match=r"--cloud-config .*cloud\.yaml"):
        LocalProvider(config)


@pytest.mark.parametrize("name", ["aws", "nowhere:Cloud", "json:Cloud", "json:JSONDecoder", ""])
def test_a_provider_that_does_not_exist_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="--cloud-provider"):
        load_provider(name)
    assert load_provider("local") is LocalProvider


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--provider", "aws"], "want local, or MODULE:CLASS"),
        (["--provider", "local", "--config", "/no/such/file"], "/no/such/file"),
        (["--provider", "local", "--tls-ca", "ca.crt"], "TLS needs three files"),
    ],
)
def test_the_command_says_what_is_wrong_and_does_not_start(arguments: list[str], said: str) -> None:
    done = CliRunner().invoke(main, ["--endpoints", "127.0.0.1:1", *arguments])
    assert done.exit_code == 2
    assert said in done.output
