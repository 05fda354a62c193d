"""``qd chaos app`` judges an application on a temporary cluster, and leaves only its reports."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.workload.application import container, manifest, replicated
from tests.e2e.support import QD, Qd

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NOTES = Path(__file__).with_name("notes.yaml")
SHOP = Path(__file__).parents[2] / "examples" / "shop"
#: Writes a note before the faults, and expects it after each.
CHECK = '{ [ "$QD_FAULT" != none ] || curl -fsS -d kept "$QD_URL"; } && [ "$(curl -fsS http://db/)" = kept ]'


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    yield made
    mounts = [line for line in Path("/proc/mounts").read_text().splitlines() if str(tmp_path) in line]
    files = [path.name for path in made.root.glob("app/*") if path.name not in ("chaos", "lock")]
    if left := [*made.processes(), *mounts, *files]:
        made.run("chaos", "heal")
    assert left == []


@pytest.mark.hosts
@pytest.mark.needs("restic", "restic")
@pytest.mark.needs("curl", "curl")
def test_the_data_of_a_volume_is_back_after_the_restore_of_its_namespace(qd: Qd) -> None:
    done = qd.ok("chaos", "app", str(NOTES), "--only", "restore", "--check", CHECK, "--slack", "5", timeout_s=600)
    assert "1 of 1: restore the namespace default" in done.stderr
    assert "verdict: PASS" in done.stdout
    assert list(qd.root.glob("app/chaos/*/junit.xml"))


@pytest.mark.hosts
def test_ctrl_c_while_machines_join_removes_them(qd: Qd) -> None:
    code, said = qd.interrupted("chaos", "app", str(NOTES), when=lambda said: "m2: qd join" in said)
    assert code == 130, said


@pytest.mark.hosts
@pytest.mark.parametrize("options", [(), ("--no-machines",)])
def test_heal_removes_the_cluster_of_a_killed_run(qd: Qd, options: tuple[str, ...]) -> None:
    command = [str(QD), "chaos", "app", str(NOTES), *options]
    with subprocess.Popen(command, env=qd.environment, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert any("1 of" in line for line in process.stderr)
        process.kill()
    assert "removed the cluster" in qd.ok("chaos", "heal").stdout


def test_ctrl_c_during_a_trial_removes_a_local_cluster(qd: Qd) -> None:
    code, said = qd.interrupted("chaos", "app", str(NOTES), "--no-machines", when=lambda said: "1 of" in said)
    assert (code, "Traceback" in said) == (130, False), said


def test_a_crash_loop_gives_its_log_and_no_verdict(qd: Qd) -> None:
    broken = qd.folder / "broken.yaml"
    broken.write_text(NOTES.read_text().replace("import http.server, os", "import no_such_module, os"))
    done = qd.run("chaos", "app", str(broken), "--no-machines", timeout_s=300)
    assert (done.returncode, done.stdout) == (4, "")
    assert "No module named 'no_such_module'" in done.stderr


@pytest.mark.hosts
@pytest.mark.needs("kubectl", "kubernetes-client")
def test_a_run_that_left_out_trials_for_time_does_not_pass(qd: Qd) -> None:
    done = qd.run("chaos", "app", str(SHOP / "small"), "--budget", "75s", "-o", "json", timeout_s=300)
    assert (done.returncode, json.loads(done.stdout)["verdict"]) == (4, "INCONCLUSIVE")
    assert "--budget was used up" in done.stdout


def test_the_pods_of_a_custom_resource_are_a_workload(qd: Qd) -> None:
    site = qd.folder / "site.yaml"
    site.write_text("{apiVersion: example.com/v1, kind: Site, metadata: {name: blog}}")
    options = ["--install", str(NOTES.with_name("sites.yaml")), "--only", "kill", "--no-machines", "--slack", "2"]
    done = qd.run("chaos", "app", str(site), *options, timeout_s=400)
    assert "A single replica: site/blog" in done.stdout, done.stdout + done.stderr
    assert "GET http://blog:8080/" in done.stdout
    assert "survived 0 of 1 faults" in done.stdout


@pytest.mark.needs("kubectl", "kubernetes-client")
def test_proven_advice_is_a_patch_that_kubectl_applies(qd: Qd) -> None:
    server = container(
        "sh", "-c", "sleep 8; exec python3 -m http.server -b $POD_IP 8080",
        readinessProbe={"tcpSocket": {"port": 8080}, "periodSeconds": 1},
    )  # fmt: skip
    web = qd.folder / "web.json"
    web.write_text(before := json.dumps(manifest("Deployment", "web", replicated("web", 1, {"containers": [server]}))))
    done = qd.run("chaos", "app", str(web), "--only=kill", "--no-machines", "--slack=3", "--prove", timeout_s=400)
    assert (done.returncode, "Helped:" in done.stdout) == (1, True), done.stdout + done.stderr
    (patch,) = qd.root.glob("app/chaos/*/advice.patch.yaml")
    patched = subprocess.check_output(["kubectl", "patch", "--local", "-f", web, "--patch-file", patch, "-ojson"])
    assert (json.loads(patched)["spec"]["replicas"], web.read_text()) == (2, before)


#: The kill of ``a-main`` erases the data after a delay, as a primary of Redis erases its replicas.
_LATE_LOSS = """case $QD_FAULT:$QD_SUBJECT in
  none:*) rm -f lost ;;
  kill:*a-main) [ -f lost ] || date +%s >lost ;;
esac
[ ! -f lost ] || [ $(($(date +%s) - $(cat lost))) -lt {delay_s} ]"""


@pytest.mark.parametrize(("delay_s", "names"), [(2, ["a-main", "b-copy"]), (9, ["a-main", "b-copy"]), (9, ["a-main"])])
def test_a_late_loss_of_data_fails_only_the_trial_that_caused_it(qd: Qd, delay_s: int, names: list[str]) -> None:
    def deployment(name: str) -> dict[str, object]:
        pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [sleeper]}}
        spec = {"selector": {"matchLabels": {"app": name}}, "template": pod}
        return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}

    sleeper = {"name": "main", "image": "host", "command": ["sleep", "600"]}
    (qd.folder / "app.json").write_text(
        json.dumps({"apiVersion": "v1", "kind": "List", "items": [*map(deployment, names)]})
    )
    check = f"cd {qd.folder}; {_LATE_LOSS.format(delay_s=delay_s)}"
    done = qd.run(
        "chaos", "app", "app.json", "--no-machines", "--only=kill", "--settle=4", "--check", check, "-o", "json"
    )
    trials = json.loads(done.stdout)["app"]["trials"]
    verdicts = sorted((one["subject"].rpartition("/")[2], one["verdict"]) for one in trials)
    assert verdicts == list(zip(names, ("FAIL", "PASS"), strict=False)), done.stderr
