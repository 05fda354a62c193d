"""The life of the programs that envtest starts, and of ``qd envtest``."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from tests.integration.envtest_rig import CONFIG_MAPS, PODS, EnvtestUser, admin_of
from tests.waiting import wait_until
from tools.bench.envtest import EnvtestPrograms, our_programs, started_like_envtest

QD = (sys.executable, "-c", "from controlplane.qd.cli.main import main; main()", "envtest")
SETS = "/apis/apps/v1/namespaces/team/statefulsets"
LABELS = {"app": "db"}
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
STATEFUL_SET = {
    "metadata": {"name": "db"},
    "spec": {
        "replicas": 2,
        "selector": {"matchLabels": LABELS},
        "template": {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "c", "image": "db:1"}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": CLAIM}],
    },
}
KILLED_SUITE = """
import os, sys
from pathlib import Path
from tools.bench.envtest import our_programs, started_like_envtest
with started_like_envtest(our_programs(Path(sys.argv[1], "bin")), Path(sys.argv[1])) as run:
    print(*(one.pid for one in run.processes))
    os.kill(os.getpid(), 9)
"""


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_objects_survive_a_restart_and_only_a_cluster_acts_on_them(tmp_path):
    programs = our_programs(tmp_path / "bin")
    with started_like_envtest(programs, tmp_path) as run:
        admin = admin_of(run)
        admin.create("/api/v1/namespaces", {"metadata": {"name": "team"}})
        made = admin.create(SETS, STATEFUL_SET)
    assert [process.returncode for process in run.processes] == [0, 0]

    with started_like_envtest(programs, tmp_path, env={"QUARTERDECK_ENVTEST": "cluster"}) as run:
        admin = admin_of(run)
        assert admin.get(f"{SETS}/db")["metadata"]["uid"] == made["metadata"]["uid"]
        assert admin.names("/api/v1/nodes") == ["node-1", "node-2", "node-3"]
        wait_until(lambda: admin.get(f"{SETS}/db")["status"].get("readyReplicas") == 2)
        admin.ask("DELETE", "/api/v1/namespaces/team")
        wait_until(lambda: "team" not in admin.names("/api/v1/namespaces"))


@pytest.mark.long
@pytest.mark.needs("etcd", "etcd-server")
def test_a_real_etcd_can_hold_the_objects_and_any_user_can_be_allowed_everything(tmp_path):
    programs = EnvtestPrograms("etcd", our_programs(tmp_path / "bin").apiserver)
    with started_like_envtest(programs, tmp_path, ["--authorization-mode=AlwaysAllow"]) as run:
        EnvtestUser(run, "plain").create(CONFIG_MAPS, {"metadata": {"name": "in-etcd"}})
        assert EnvtestUser(run).ask("GET", PODS)[0] == 401
    assert any(b"in-etcd" in file.read_bytes() for file in tmp_path.glob("*/member/snap/db"))


def test_the_programs_end_with_a_killed_suite_and_remove_its_folders(tmp_path):
    suite = subprocess.run([sys.executable, "-uc", KILLED_SUITE, tmp_path], stdout=subprocess.PIPE, check=False)
    assert suite.returncode == -signal.SIGKILL
    wait_until(lambda: all(has_ended(int(pid)) for pid in suite.stdout.split()))
    assert list(tmp_path.glob("k8s_test_framework_*")) == []


def test_a_refused_flag_is_reported_to_a_suite_that_discards_the_output(tmp_path):
    script = '(exec "$0" --oidc-client-id=x >/dev/null 2>&1); echo $?'
    suite = subprocess.run(["sh", "-c", script, our_programs(tmp_path).apiserver], capture_output=True, check=True)
    assert suite.stdout == b"1\n"
    assert b"quarterdeck envtest: error: --oidc-client-id is unknown or not supported" in suite.stderr


def test_start_prints_a_kubeconfig_and_leaves_no_files(tmp_path):
    with subprocess.Popen([*QD, "start"], stdout=subprocess.PIPE, env={**os.environ, "TMPDIR": str(tmp_path)}) as start:
        try:
            kubeconfig = yaml.safe_load(start.stdout.read())
            assert kubeconfig["clusters"][0]["cluster"]["server"].startswith("https://127.0.0.1:")
            assert start.poll() is None
        finally:
            start.send_signal(signal.SIGINT)
    assert (start.returncode, list(tmp_path.iterdir())) == (0, [])


@pytest.mark.needs("kubectl", "kubernetes-client")
def test_run_gives_a_command_the_cluster_and_returns_its_exit_code():
    script = 'kubectl get --raw /api/v1/namespaces/default >/dev/null && echo "$KUBECONFIG" && exit 7'
    ran = subprocess.run([*QD, "run", "sh", "-c", script], capture_output=True, text=True, check=False)
    assert ran.returncode == 7, ran.stderr
    assert not Path(ran.stdout.strip()).parent.exists()
