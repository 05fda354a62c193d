"""Real programs judge stops, upgrades, isolation, freezes and slow readers: kubectl, client-go, grpc-go and etcdctl."""

from __future__ import annotations

import ast
import hashlib
import itertools
import json
import os
import random
import signal
import subprocess
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from chaos import releases
from controlplane.qd.local_cluster import containerd_image
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.relay import RelayFiles
from tests.e2e.support import PATIENCE_S, Qd, wait_until
from tests.go_programs import built

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = "21900"
#: The documented times: until a cut-off replica ends its watches, and until all clients avoid it.
STALE_S, DETECTION_S = 5.0, 6.0
#: client-go waits for up to this long before it resumes a watch that was refused.
BACKOFF_S = 3.0
SIZE = 100_000_000


@contextmanager
def running(folder, *options):
    qd = Qd(folder)
    try:
        qd.ok("local", "up", "--port-base", PORT_BASE, *options)
        qd.environment["KUBECONFIG"] = str(qd.root / "kubeconfig")
        yield qd
    finally:
        qd.clean_up()


@pytest.fixture(scope="module")
def go_client(tmp_path_factory):
    return built("plain_client", tmp_path_factory.mktemp("go"))


def restart(cluster, name):
    cluster.stop(name)
    cluster.start(name)


def as_last_release(qd):
    cluster, source = LocalCluster.open(qd.root), releases.source_of(releases.newest(), qd.folder / "release")
    cluster.down()
    cluster.sources = dict.fromkeys([one.name for one in (*cluster.spec.replicas, *cluster.spec.nodes)], source)
    for name in cluster.names:
        cluster.start(name)
    qd.wait_healthy()


@contextmanager
def programs(qd, go_client, **variables):
    """Run the programs during the block. Afterwards the result has their lines: a word -> (time, detail)."""
    cluster, said, done = LocalCluster.open(qd.root), defaultdict(list), threading.Event()
    environment, admin = qd.environment | {"ETCDCTL_API": "3"} | variables, cluster.pki.admin
    subprocess.run(["kubectl", "create", "namespace", "plain"], env=environment, check=True)
    etcdctl = ["etcdctl", f"--endpoints={','.join(cluster.spec.kv_endpoints)}", f"--cacert={admin.ca}"]
    etcdctl += [f"--cert={admin.cert}", f"--key={admin.key}"]

    def run(name, words):
        for number in itertools.count():
            if done.wait(0.1):
                return
            began = time.time()
            ended = subprocess.run([*words, f"k{number}"], env=environment, capture_output=True, text=True)
            said[f"{name}-failed" if ended.returncode else f"{name}-ok"].append((began, ended.stderr))

    log, watched = qd.folder / "go.log", qd.folder / "etcdctl.log"
    with log.open("w") as output, watched.open("w") as events, ThreadPoolExecutor() as threads:
        words = [go_client, environment["KUBECONFIG"], *cluster.spec.endpoints]
        go = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, env=environment)
        watch = subprocess.Popen([*etcdctl, "watch", "--rev=1", "plain"], stdout=events, env=environment)
        try:
            loops = [
                threads.submit(run, "kubectl", ["kubectl", "create", "secret", "generic", "--namespace=plain"]),
                threads.submit(run, "etcdctl", [*etcdctl, "put", "plain"]),
            ]
            wait_until(
                lambda: "grpc-go-ok" in log.read_text() and said["kubectl-ok"] and said["etcdctl-ok"], PATIENCE_S
            )
            yield said
            time.sleep(4)  # for the last events
            said["etcdctl-watch"] = [(0, line) for line in watched.read_text().split()] * (watch.poll() is None)
        finally:
            done.set()
            go.stdin.close()
            watch.kill()
            go.wait(), watch.wait()
        for loop in loops:
            loop.result()
    for line in log.read_text().splitlines():
        at, word, detail = line.split(" ", 2)
        said[word].append((float(at), ast.literal_eval(detail)))
    (qd.folder / "said.json").write_text(json.dumps(said))


def failed_calls(said):
    return [(at, word, why) for word, lines in said.items() if word.endswith("-failed") for at, why in lines]


def informer_delay_s(said):
    """Return the longest time for which one of the informers lacked a ConfigMap. The last writes do not count."""
    informed = {detail: at for at, detail in said["informed"]}
    last = said["acknowledged"][-1][0] - 3
    return max(informed[f"{n} {name}"] - at for at, name in said["acknowledged"] if at < last for n in range(6))


@pytest.mark.needs("go", "golang-go")
@pytest.mark.needs("etcdctl", "etcd-client")
class TestFaults:
    def test_rolling_restarts_fail_no_call(self, tmp_path, go_client):
        with running(tmp_path) as qd:
            with programs(qd, go_client) as said:
                cluster = LocalCluster.open(qd.root)
                for replica in cluster.spec.replicas * 3:
                    restart(cluster, replica.name)
                    qd.wait_healthy()
                    qd.ok("leader", "move")
            assert failed_calls(said) == []
            assert informer_delay_s(said) < STALE_S
            assert {f"k{n}" for n in range(len(said["etcdctl-ok"]) - 2)} <= {one for _, one in said["etcdctl-watch"]}

    def test_an_upgrade_from_the_last_release_fails_no_call(self, tmp_path, go_client):
        with running(tmp_path) as qd:
            as_last_release(qd)
            with programs(qd, go_client) as said:
                cluster = LocalCluster.open(qd.root)
                for replica in cluster.spec.replicas:
                    restart(cluster, replica.name)
                    qd.wait_healthy()
            assert failed_calls(said) == []
            assert informer_delay_s(said) < STALE_S + BACKOFF_S

    def test_clients_leave_an_isolated_leader(self, tmp_path, go_client):
        with running(tmp_path, "--hosts", "links") as qd:
            with programs(qd, go_client) as said:
                leader, began = qd.leader(), time.time()
                relay = RelayFiles(next(qd.root.glob("*/links.json")).parent)
                links = [link for link in relay.read_links() if leader in link and {*link} <= {"r1", "r2", "r3"}]
                relay.add("cut", "cut", links)
                time.sleep(20)
                relay.remove("cut")
            late = [one for one in failed_calls(said) if one[0] > began + DETECTION_S]
            assert [one for one in late if one[1] != "etcdctl-failed"] == []  # etcdctl checks no health
            assert informer_delay_s(said) < STALE_S + BACKOFF_S

    def test_clients_leave_a_frozen_leader_after_their_keep_alives(self, tmp_path, go_client):
        pings = {"HTTP2_READ_IDLE_TIMEOUT_SECONDS": "2", "HTTP2_PING_TIMEOUT_SECONDS": "2"}
        with running(tmp_path) as qd:
            with programs(qd, go_client, **pings) as said:
                leader, began = qd.leader(), time.time()
                qd.members().signal(leader, signal.SIGSTOP)
                time.sleep(20)
                qd.members().signal(leader, signal.SIGCONT)
            late = [one for one in failed_calls(said) if one[0] > began + DETECTION_S]
            assert [one for one in late if one[1] in ("kubectl-failed", "client-go-failed")] == []
            assert "TLS handshake timeout" not in str(said["kubectl-failed"])
            assert informer_delay_s(said) < 4 + 2 * BACKOFF_S


def copy_slowly(source, sink, chance):
    """Copy at changing speeds, with pauses that outlast kubectl's pings. The longest one is just before the end."""
    done, pauses = 0, {SIZE - 1_500_000: 12, chance.randrange(SIZE): 6}
    while data := source.read(chance.choice([1_000, 50_000, 1_000_000]) if done < SIZE - 3_000_000 else 50_000):
        sink(data)
        done += len(data)
        time.sleep(chance.random() / 50 + sum(pauses.pop(at) for at in list(pauses) if at < done))


@pytest.mark.parametrize(
    "runtime",
    ["process", pytest.param("cri", marks=[pytest.mark.hosts, pytest.mark.needs("containerd", "containerd")])],
)
def test_exec_and_cp_carry_100_mb_at_random_speeds(tmp_path, runtime):
    (file := tmp_path / "file").write_bytes(random.Random(1).randbytes(SIZE))
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    image = containerd_image.IMAGE if runtime == "cri" else "host"
    container = {"name": "c", "image": image, "command": ["sleep", "900"]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [container]}}
    (manifest := tmp_path / "pod.json").write_text(json.dumps(pod))

    def carry(qd, uses_websocket):
        chance, there, back = (
            random.Random(uses_websocket),
            f"/tmp/{uses_websocket}",
            tmp_path / f"back-{uses_websocket}",
        )
        environment = qd.environment | {"KUBECTL_REMOTE_COMMAND_WEBSOCKETS": uses_websocket}

        def kubectl(*words, **streams):
            return subprocess.Popen(["kubectl", *words], env=environment, **streams)

        with (
            kubectl("exec", "-i", "p", "--", "sh", "-c", f"cat >{there} && echo", stdin=subprocess.PIPE) as up,
            file.open("rb") as source,
        ):
            copy_slowly(source, up.stdin.write, chance)
        with kubectl("exec", "p", "--", "cat", there, stdout=subprocess.PIPE) as down:
            copy_slowly(down.stdout, (read := hashlib.sha256()).update, chance)
        assert (up.returncode, down.returncode, read.hexdigest()) == (0, 0, digest)
        assert kubectl("cp", file, f"p:{there}-copy").wait() == 0
        with kubectl("cp", f"p:{there}-copy", back) as copy:
            while copy.poll() is None:  # as if its disk were slow
                copy.send_signal(signal.SIGSTOP)
                time.sleep(chance.choice([0, 0.1, 0.3, 3]))
                copy.send_signal(signal.SIGCONT)
                time.sleep(0.3)
        assert (copy.returncode, hashlib.sha256(back.read_bytes()).hexdigest()) == (0, digest)
        os.remove(back)

    with running(tmp_path, "--nodes", "1", "--runtime", runtime) as qd, ThreadPoolExecutor() as threads:
        qd.ok("apply", "-f", str(manifest))
        wait_until(lambda: "Running" in qd.run("get", "pod", "p").stdout, PATIENCE_S)
        list(threads.map(carry, [qd, qd], ["true", "false"]))
