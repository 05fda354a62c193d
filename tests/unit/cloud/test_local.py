"""The cloud provider for a single machine: its instances, zones and addresses."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from controlplane.base.errors import ConfigError
from controlplane.cloud.__main__ import main
from controlplane.cloud.local import LocalProvider
from controlplane.cloud.provider import CloudError, NodeGroup, load_provider
from controlplane.pb.k8s.core_v1_pb2 import Service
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
