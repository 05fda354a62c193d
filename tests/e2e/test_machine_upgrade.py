"""`qd upgrade` replaces the build on one machine after the other, while a client writes and pods run on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.qd.machine.settings import pki_of
from tests.e2e.machines import PATIENCE_S, Machines, machines_on, release
from tests.e2e.support import wait_until
from tests.e2e.upgrades import container_pids, no_write_fails
from tests.unit.qd.cli.commands import qd

pytestmark = [pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(600)]

_NAMES = ("m1", "m2", "m3")
#: Pods that stay on their nodes, however long a machine takes to start its agent.
_PODS = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: sleepers}
spec:
  replicas: 2
  selector: {matchLabels: {app: sleepers}}
  template:
    metadata: {labels: {app: sleepers}}
    spec:
      tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists}]
      containers: [{name: main, image: host, command: [sleep, "1000000"]}]
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, _NAMES, network=311) as made:
        yield made


@pytest.mark.long
def test_machines_are_upgraded_one_after_another_while_a_client_writes(machines: Machines) -> None:
    old = release(machines.folder / "old")
    machines.install("m1", old)
    machines.type("m1", "server")
    new = release(machines.folder / "new", old)
    # The last machine joins with the new release. Upgrading one follower is enough, because a second upgrade would show
    # nothing new.
    for name, installed in (("m2", old), ("m3", new)):
        machines.install(name, installed)
        machines.join(name, "m1", "--no-node")
    endpoint = f"{machines.hosts.address('m1')}:7410"
    admin = pki_of(machines.folder / "m1").admin
    (machines.folder / "pods.yaml").write_text(_PODS)
    files = ("--ca", str(admin.ca), "--cert", str(admin.cert), "--key", str(admin.key))
    assert qd("--endpoints", endpoint, *files, "apply", "-f", "examples/privileged/default.yaml").exit_code == 0
    applied = qd("--endpoints", endpoint, *files, "apply", "-f", str(machines.folder / "pods.yaml"))
    assert applied.exit_code == 0, applied.output
    wait_until(lambda: len(container_pids(machines, "m1")) == 2, PATIENCE_S)
    pods = container_pids(machines, "m1")

    with no_write_fails(machines, _NAMES) as writer:
        wait_until(lambda: bool(writer.acknowledged), PATIENCE_S)
        name, upgraded = "m2", []
        while name:
            machines.install(name, new)
            said = machines.qd(name, "upgrade")
            upgraded.append(name)
            name = said.partition("next: ")[2][:2]
    assert upgraded == ["m2", "m1"], "the one that leads is the last"
    assert "every machine is upgraded" in said
    assert container_pids(machines, "m1") == pods, "pods did not run on"
