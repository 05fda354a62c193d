"""Commands on a machine follow the changes of its cluster's members."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock

import pytest
import yaml

from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.local.pki import Pki
from controlplane.pb.quarterdeck.v1.operator_pb2 import MemberStatus, StatusResponse
from controlplane.qd.cli import server
from controlplane.qd.cli_common.cluster_status import gather
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.machine import status
from controlplane.qd.machine.cluster import ClusterClient, JoinedReplica
from controlplane.qd.machine.running import MachineProcesses, certificate
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.tokens import JoinToken, authority_digest
from controlplane.qd.machine.upkeep import ReplicaUpkeep

MACHINE = MachineSettings("m1", "192.0.2.1", endpoints=("192.0.2.9:7410",))


class Cluster:
    """A cluster that has removed the machine at 192.0.2.9, and added m2."""

    def __init__(self, *_: object, **__: object) -> None:
        self.tokens = self
        self.address = ""

    async def replicas(self) -> Sequence[JoinedReplica]:
        return [JoinedReplica(f"m{number}", "", f"192.0.2.{number}:7410") for number in (1, 2)]

    async def polled_api_address(self) -> str:
        return self.address

    async def release_names(self, members: Collection[str]) -> None:
        pass

    async def create(self, authorities: bytes, allows: Sequence[str]) -> JoinToken:
        return JoinToken("abcdef", "a" * 26, authority_digest(authorities))

    async def close(self) -> None:
        pass


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    Pki.create(tmp_path / "pki")
    MACHINE.save(tmp_path)
    return tmp_path


async def test_the_saved_replicas_and_the_kubeconfig_follow_the_members(folder: Path) -> None:
    await ReplicaUpkeep(MachineProcesses(folder, say=print), MACHINE, cast("ClusterClient", Cluster())).follow_members()
    assert CliSettings(folder=folder).resolve_endpoints() == ["192.0.2.1:7410", "192.0.2.2:7410"]
    config = yaml.safe_load((folder / "kubeconfig").read_text())
    assert ([one["name"] for one in config["contexts"]], config["current-context"]) == (["m1", "m2"], "m1")
    assert "client-key-data" in config["users"][0]["user"]


async def test_the_replicas_certificate_follows_the_address_of_the_api(folder: Path) -> None:
    """kubeadm checks the address against the certificate."""
    cluster, file = Cluster(), certificate(folder, MACHINE, identity.member("m1")).cert
    upkeep = ReplicaUpkeep(MachineProcesses(folder, say=print), MACHINE, cast("ClusterClient", cluster))
    own = set(read_certificate(file.read_bytes()).names)
    for address, host in (("192.0.2.100:7410", "192.0.2.100"), ("[2001:DB8::1]:7410", "2001:db8::1"), ("a.b:1", "a.b")):
        cluster.address = address
        await upkeep.follow_members()
        await upkeep.certify_api_address()
        issued = file.read_bytes()
        assert set(read_certificate(issued).names) == own | {host}
        await upkeep.certify_api_address()
        certificate(folder, MACHINE, identity.member("m1"))  # as at the next start
        assert file.read_bytes() == issued


async def test_without_the_authoritys_key_the_address_is_requested_once_and_then_with_the_renewals(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other machines may lack the key too, and then refuse."""
    asked = []

    async def renew(_folder, _machine, who) -> None:
        asked.append(pki_of(folder).files(who).cert)

    monkeypatch.setattr("controlplane.qd.machine.upkeep.renew_remotely", renew)
    member, _ = (certificate(folder, MACHINE, who) for who in (identity.member("m1"), identity.node("m1")))
    (folder / "pki" / "ca.key").unlink()
    cluster = Cluster()
    cluster.address = "192.0.2.100:7410"
    upkeep = ReplicaUpkeep(MachineProcesses(folder, say=print), MACHINE, cast("ClusterClient", cluster))
    await upkeep.follow_members()
    await upkeep.certify_api_address()
    await upkeep.certify_api_address()
    assert asked == [member.cert]
    await upkeep.renew_certificates()
    assert asked == [member.cert] * 2


async def test_status_does_not_count_a_removed_replica(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: for a minute after `qd member remove`, `qd status` knew no leader."""

    async def ask(endpoint: str, _credentials: object) -> ReplicaAnswer:
        alone = [MemberStatus(name="m1", client_endpoint=MACHINE.client)]
        answer = StatusResponse(name="m1", leader="m1", term=2, members=alone)
        return ReplicaAnswer(endpoint, answer if endpoint == MACHINE.client else None)

    async def workload(*_: object) -> object:
        return status._Workload()

    monkeypatch.setattr(status, "_ask", ask)
    monkeypatch.setattr(status, "_workload", workload)
    monkeypatch.setattr(status, "_maintenance", AsyncMock(return_value=[]))
    found = await gather(CliSettings(folder=folder))
    assert (found.leader, [one.name for one in found.replicas]) == ("m1", ["m1"])


@pytest.mark.parametrize(("serves", "said"), [(True, "qd join 192.0.2.1 --token abcdef."), (False, "qd token create")])
async def test_install_prints_how_other_machines_join(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], *, serves: bool, said: str
) -> None:
    monkeypatch.setattr(server, "install", lambda *_: serves)
    monkeypatch.setattr(server, "ClusterClient", Cluster)
    await server._install(MACHINE, folder, founded=True)
    assert said in "".join(capfd.readouterr())
