"""Every command in the code blocks of docs/operating/backup.md works as it is written, on the machine in its prompt."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.kube.backups import BackupPlan
from controlplane.recovery.config import KEEP
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY, wait_until
from tests.manual.pages import CODE

PAGE = (REPOSITORY / "docs/operating/backup.md").read_text()
OLD, NEW = ("m1", "m2", "m3"), ("n1", "n2")
#: The pod adds a line with its node at each start. It never runs on the first machine of a cluster.
_OBJECTS = """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {greeting: ahoy}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [m1, n1]}]}]
      containers:
      - name: main
        image: host
        command: [sh, -c, 'echo $NODE >> /data/starts; cat /data/starts; exec sleep 1000000']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""


def commands() -> list[tuple[str, str]]:
    """The machine and the command of each line in the page's code blocks."""
    lines = (re.sub(r"\s{2,}# .*", "", line) for block in CODE.findall(PAGE) for line in block.splitlines()[1:-1])
    return [(name, command) for name, _, command in (line.partition("# ") for line in lines)]


def test_every_command_names_its_machine() -> None:
    assert {name for name, _ in commands()} == {"m1", *NEW}


def test_the_page_states_the_real_defaults() -> None:
    plan = BackupPlan()
    assert f"| `--every` | {plan.every_s // 3600}h |" in PAGE
    assert f"up to {plan.every_s // 3600} h of changes to volumes" in " ".join(
        PAGE.split()
    )  # a line may break anywhere
    assert f"| `--trial-every` | {plan.trial_every_s // 3600}h |" in PAGE
    assert f"| `--keep` | `{KEEP}` |" in PAGE
    assert (plan.keep_last, plan.keep_hourly, plan.keep_daily) == (KEEP.last, KEEP.hourly, KEEP.daily)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, (*OLD, *NEW), network=450) as made:
        yield made


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.hosts
@pytest.mark.needs("restic", "restic")
@pytest.mark.timeout(1200)
def test_the_commands_restore_everything_on_new_machines(machines: Machines) -> None:
    def run(name: str, line: str) -> str:
        done = machines.ask(name, *machines.as_own_host(name, line))
        assert done.returncode in ((0, 1) if line.startswith("qd diff") else (0,)), done.stdout + done.stderr
        return done.stdout

    def join(name: str, first: str) -> None:
        machines.type_line(name, " ".join(["qd", *machines.join_commands(first)[1]]))
        machines.wait_said(name, "runs: a node")

    def starts(name: str) -> list[str]:
        return machines.ask(name, *machines.as_own_host(name, "qd logs -n shop db-0")).stdout.split()

    machines.type_line("m1", "qd server")
    join("m2", "m1")
    (machines.folder / "objects.yaml").write_text(_OBJECTS)
    run("m1", "qd apply -f objects.yaml")
    wait_until(lambda: starts("m1") == ["m2"], PATIENCE_S)
    join("m3", "m1")
    run("m1", "qd certs issue user alice --role view --kubeconfig alice.yaml")
    for name in OLD:  # nobody has asked for these archives
        backups = machines.folder / f"{name}-lib" / "quarterdeck" / "backups"
        wait_until(lambda backups=backups: any(backups.glob("*/log/*")), PATIENCE_S)  # type: ignore[misc]

    for name, line in commands():
        if line.startswith("qd server"):
            run("m1", "qd backup now")
            for old in ("m1", "m2"):
                machines.die(old)
            machines.type_line(name, line)
            assert "volume shop/data-db-0: as of " in machines.wait_said(name, " --node")
        elif line == "qd join ADDRESS --token TOKEN":
            join(name, "n1")
            wait_until(lambda: starts("n1")[-1:] == ["n2"], PATIENCE_S)
        else:
            if line.startswith("qd backup move"):
                machines.die("m3")
                wait_until(lambda: "qd backup move m3" in run("m1", "qd backup status"), PATIENCE_S)
            run(name, line)

    assert [path.read_text() for path in machines.folder.glob("files/*/starts")] == ["m2\n"]
    assert starts("n1")[0] == "m2"
    as_alice = f"kubectl --kubeconfig alice.yaml --cache-dir cache --server https://{machines.hosts.address('n1')}:7410"
    assert run("n2", f"{as_alice} get configmap settings -o jsonpath={{.data.greeting}}") == "ahoy"
    assert machines.stop("n1") == 0
    machines.type_line("n1", "qd server")
    machines.wait_said("n1", "runs: a replica and a node")
