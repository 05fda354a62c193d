"""``qd backup restore`` and ``qd backup undo`` with real files."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
import yaml

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.needs("restic", "restic"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
]

PORT_BASE = 14_200
_DATABASE = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: host, command: [sleep, "9999"], volumeMounts: [{name: data, mountPath: /mnt}]}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
"""


class Shop:
    """A namespace whose database has the text ``saved`` in its backup, and ``newer`` in its volume."""

    def __init__(self, qd: Qd, namespace: str) -> None:
        self.qd, self.namespace = qd, namespace
        (qd.folder / "db.yaml").write_text(_DATABASE)
        self.kubectl("create", "namespace", namespace)
        self.kubectl("apply", "-f", str(qd.folder / "db.yaml"))
        self.shell("echo saved >/mnt/db")
        qd.ok("backup", "now")
        self.shell("echo newer >/mnt/db")

    def kubectl(self, *words: str) -> str:
        return Kubectl(self.qd)("-n", self.namespace, *words)

    def shell(self, line: str) -> str:
        words = ("-n", self.namespace, "exec", "db-0", "--", "true")
        wait_until(lambda: Kubectl(self.qd).run(*words).returncode == 0, PATIENCE_S)
        return self.kubectl("exec", "db-0", "--", "sh", "-c", line).strip()

    def backup(self, *words: str, code: int = 0) -> str:
        done = self.qd.run("backup", *words, "-n", self.namespace, "--yes")
        print("$ qd backup", *words, f"\n{done.stdout}{done.stderr}")  # noqa: T201 - shown if the test fails
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("restore"))
    try:
        made.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
        made.ok("backup", "enable", str(made.folder / "place"))
        yield made
    finally:
        made.clean_up()


def test_a_deleted_database_returns_at_the_named_time_and_an_undo_keeps_its_later_writes(qd: Qd) -> None:
    shop = Shop(qd, "deleted")
    shop.kubectl("delete", "statefulset/db", "pvc/data-db-0", "--ignore-not-found")
    moment = re.findall(r"--to-time (\d\S+)", shop.backup("restore", code=1))[-1]
    shop.backup("restore", "--to-time", moment)
    assert shop.shell("cat /mnt/db; echo later >/mnt/db") == "saved"
    shop.backup("undo")
    assert shop.kubectl("get", "statefulsets,pvc", "-o", "name") == ""
    shop.backup("undo")
    assert shop.shell("cat /mnt/db") == "later"


def test_a_retained_volume_keeps_its_newer_files(qd: Qd) -> None:
    shop = Shop(qd, "retained")
    volume = shop.kubectl("get", "pvc/data-db-0", "-o", "jsonpath={.spec.volumeName}")
    shop.kubectl("patch", "pv", volume, "-p", '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}')
    for name in ("nightly", "weekly"):
        shop.kubectl("create", "cronjob", name, "--image=host", "--schedule=0 0 30 2 *", "--", "true")
    shop.shell("echo saved >/mnt/db")
    qd.ok("backup", "now")
    shop.shell("echo newer >/mnt/db")
    resume = shop.backup("restore", "--as", "copy").partition("to resume them: kubectl ")[2].splitlines()[0]
    suspended = ("-n", "copy", "get", "cronjobs", "-o", "jsonpath={.items[*].spec.suspend}")
    assert Kubectl(qd)(*suspended) == "true true"
    Kubectl(qd)(*shlex.split(resume))
    assert Kubectl(qd)(*suspended) == "false false"
    shop.kubectl("delete", "namespace", shop.namespace)
    shop.backup("restore")
    assert shop.shell("cat /mnt/db") == "newer"
    shop.namespace = "copy"
    assert shop.shell("cat /mnt/db") == "saved"


@pytest.mark.parametrize(("namespace", "scope"), [("again-claim", ("--claim", "data-db-0")), ("again", ())])
def test_the_user_chooses_among_the_volumes_of_a_recreated_claim(qd: Qd, namespace: str, scope: tuple[str]) -> None:
    """The restore took the backup of the new, empty volume, and exited with 0."""
    shop = Shop(qd, namespace)
    shop.kubectl("delete", "statefulset/db", "pvc/data-db-0", "--ignore-not-found")
    shop.kubectl("apply", "-f", str(qd.folder / "db.yaml"))
    shop.shell("echo second >/mnt/db")
    qd.ok("backup", "now")
    shop.shell("echo unsaved >/mnt/db")
    _, earlier = re.findall(r"^  qd (.*)", shop.backup("restore", *scope, code=2), re.MULTILINE)
    assert shop.shell("cat /mnt/db") == "unsaved"
    qd.ok(*shlex.split(earlier))
    assert shop.shell("cat /mnt/db; echo later >/mnt/db") == "saved"
    qd.ok("backup", "now")
    shop.shell("rm /mnt/db")
    shop.backup("restore", *scope)
    assert shop.shell("cat /mnt/db") == "later"


def test_an_undo_brings_back_the_replaced_files(qd: Qd) -> None:
    shop = Shop(qd, "replaced")
    shop.backup("restore")
    assert shop.shell("cat /mnt/db") == "saved"
    shop.backup("undo")
    assert shop.shell("cat /mnt/db") == "newer"
    shop.backup("undo", "--claim", "data-db-0")
    assert shop.shell("cat /mnt/db") == "saved"


def test_a_bad_release_does_not_run_on_the_restored_files(qd: Qd) -> None:
    shop = Shop(qd, "released")
    template = yaml.safe_load(_DATABASE)["spec"]["template"] | {"metadata": {"labels": {"app": "web"}}}
    template["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}}]
    spec = {"selector": {"matchLabels": {"app": "web"}}, "minReadySeconds": 3, "template": template}
    web = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}
    (qd.folder / "web.json").write_text(json.dumps(web))
    shop.kubectl("apply", "-f", str(qd.folder / "web.json"))
    shop.kubectl("rollout", "status", "deploy/web")
    moment = datetime.now(UTC).isoformat()
    migrating = {"name": "main", "command": ["sh", "-c", "echo migrated >/mnt/db; exec sleep 9999"]}
    for name in ("deploy/web", "sts/db"):
        shop.kubectl("patch", name, "-p", json.dumps({"spec": {"template": {"spec": {"containers": [migrating]}}}}))
        shop.kubectl("rollout", "status", name)
    shop.shell("touch /mnt/late")
    shop.backup("restore", "--to-time", moment)
    shop.kubectl("rollout", "status", "deploy/web")
    assert shop.shell("cat /mnt/db") == "saved"
    shop.backup("undo")
    assert shop.shell("cat /mnt/db /mnt/late") == "migrated"


def test_an_interrupted_restore_continues_with_the_same_state(qd: Qd) -> None:
    shop = Shop(qd, "interrupted")
    shop.kubectl("delete", "namespace", shop.namespace)
    qd.interrupted("backup", "restore", "-n", shop.namespace, when=lambda said: "namespace/interrupted created" in said)
    assert "continuing the incomplete restore" in shop.backup("restore")
    assert shop.shell("cat /mnt/db") == "saved"
