"""What works on an imitation of macOS, and what refuses to run there."""

import asyncio
import http.client
import io
import json
import select
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from controlplane.qd.cli.main import _COMMANDS
from tests.fakes.macos import macos_environment
from tests.integration.envtest_rig import CONFIG_MAPS, admin_of
from tests.waiting import wait_until
from tests.work.http2 import Http2Client
from tools.bench.envtest import our_programs, started_like_envtest

ROOT = Path(__file__).parents[2]
QD = (sys.executable, "-c", "from controlplane.qd.cli.main import main; main()")
NEEDS_LINUX = "needs Linux, but this system is macOS; use a Linux virtual machine or container"
LINUX_COMMANDS = {"server", "join", "upgrade", "doctor", "uninstall", "images", "local", "chaos", "operator"}
WIDGETS = "/apis/example.com/v1/namespaces/default/widgets"
SCHEMA = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
DEFINITION = {
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": SCHEMA}],
    },
}
#: Together more than the buffers of the kernel can hold.
LARGE = {f"large-{number}": str(number) * 900_000 for number in range(8)}
#: Runs the help of all commands and of their sub-commands in one process, and prints the exit codes and errors.
ALL_COMMANDS = """
import json, click, click.testing
from controlplane.qd.cli.main import cli
def run(words, command):
    result = click.testing.CliRunner().invoke(cli, [*words, "--help"], prog_name="qd", catch_exceptions=False)
    yield " ".join(words), (result.exit_code, result.stderr)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from run([*words, name], command.get_command(context, name))
print(json.dumps(dict(run([], cli))))
"""
SUITE = """
import subprocess, sys, pytest

@pytest.mark.quarterdeck(replicas=3, nodes=2)
def test_cluster(quarterdeck):
    def qd(*words):
        subprocess.run([*{qd}, "-e", quarterdeck.endpoint, *words], check=True)

    assert sys.platform == "darwin"
    qd("apply", "-f", "pod.json")
    quarterdeck.pods("app=web").wait_ready(1)
    quarterdeck.pods("app=web").log("hello from the pod")
    qd("logs", "web")
    qd("status")
    qd("snapshot", "save", "saved.snap")
    quarterdeck.kill_leader()
    quarterdeck.heal()
    qd("delete", "pod", "web")

def test_operator(quarterdeck_operator):
    pass
"""
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "web", "labels": {"app": "web"}},
    "spec": {
        "containers": [{"name": "c", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "emptyDir": {}}],
    },
}


@pytest.fixture
def macos(tmp_path):
    return macos_environment(tmp_path / "macos")


def run_in(environment, *command, cwd=ROOT):
    return subprocess.run(command, env=environment, cwd=cwd, capture_output=True, text=True, timeout=100, check=False)


async def connect_with_small_buffer(admin):
    host, _, port = admin.address.partition(":")
    plain = socket.socket()
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
    plain.connect((host, int(port)))
    return await asyncio.open_connection(sock=plain, ssl=admin.tls, server_hostname=host)


async def stall(writer):
    """Read nothing for a while after an answer has begun, so that the server has to wait for room."""
    writer.transport.pause_reading()
    assert select.select([writer.get_extra_info("socket")], [], [], 60)[0]
    await asyncio.sleep(0.5)
    writer.transport.resume_reading()


def body_of(received):
    answer = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(received)))
    answer.begin()
    return answer.read()


def large_values(body):
    return {item["metadata"]["name"]: item["data"]["value"] for item in json.loads(body)["items"]}


async def test_envtest_serves_definitions_watches_and_slow_readers(tmp_path, macos):
    with started_like_envtest(our_programs(tmp_path / "bin"), tmp_path, env=macos) as run:
        admin = admin_of(run)
        assert admin.get("/version")["platform"].startswith("darwin/")
        admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
        wait_until(lambda: admin.ask("GET", WIDGETS)[0] == 200)
        for name, value in LARGE.items():
            admin.create(CONFIG_MAPS, {"metadata": {"name": name}, "data": {"value": value}})

        reader, writer = await connect_with_small_buffer(admin)
        writer.write(f"GET {WIDGETS}?watch=true HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        admin.create(WIDGETS, {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "first"}})
        assert b'"ADDED"' in await reader.readuntil(b'"first"')
        writer.transport.abort()

        reader, writer = await connect_with_small_buffer(admin)
        writer.write(f"GET {CONFIG_MAPS} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
        await stall(writer)
        assert large_values(body_of(await reader.read())) == LARGE
        writer.transport.abort()

        admin.tls.set_alpn_protocols(["h2"])
        reader, writer = await connect_with_small_buffer(admin)
        client = Http2Client(reader, writer)
        await client.request("GET", "/version", {})
        answer = client.send("GET", CONFIG_MAPS, {})
        await stall(writer)
        await answer.ended.wait()
        assert large_values(answer.body) == LARGE
        await client.close()
    assert [process.returncode for process in run.processes] == [0, 0]
    assert (tmp_path / "apiserver.log").read_text().count("Traceback") == 0


def test_envtest_runs_a_command_with_a_whole_cluster(macos):
    ran = run_in(macos, *QD, "envtest", "run", "--cluster", "--", "sh", "-c", 'test -s "$KUBECONFIG" && exit 7')
    assert (ran.returncode, "Traceback" in ran.stderr) == (7, False), ran.stderr


def test_a_pytest_cluster_and_clients_work_but_the_operator_tester_refuses(tmp_path, macos):
    (tmp_path / "test_suite.py").write_text(SUITE.format(qd=QD))
    (tmp_path / "pod.json").write_text(json.dumps(POD))
    environment = {**macos, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ran = run_in(environment, sys.executable, "-m", "pytest", "-p", "quarterdeck.pytest_plugin", "-rP", cwd=tmp_path)
    assert "1 passed, 1 error" in ran.stdout, ran.stdout + ran.stderr
    assert f"\nthe fixture quarterdeck_operator {NEEDS_LINUX}\n" in ran.stdout
    assert "hello from the pod" in ran.stdout
    assert "Traceback" not in ran.stdout


def test_every_command_loads_or_says_that_it_needs_linux(macos):
    ran = run_in(macos, sys.executable, "-c", ALL_COMMANDS)
    assert ran.returncode == 0, ran.stderr
    results = json.loads(ran.stdout)
    assert results.keys() > {*_COMMANDS, "snapshot save"}
    failed = {name: result for name, result in results.items() if result != [0, ""]}
    assert failed == {name: [2, f"error: qd {name} {NEEDS_LINUX}\n"] for name in LINUX_COMMANDS}


def test_the_version_and_shell_completion_work(macos):
    assert run_in(macos, *QD, "--version").stdout.startswith("quarterdeck, version ")
    completing = {**macos, "_QD_COMPLETE": "bash_complete", "COMP_WORDS": "qd ser", "COMP_CWORD": "1"}
    assert run_in(completing, *QD).stdout == "plain,server\n"


@pytest.mark.parametrize(
    "module", ["controlplane", "controlplane.manager", "node", "node.edge", "node.kubelet_network"]
)
def test_a_program_of_a_machine_says_that_it_needs_linux(macos, module):
    ran = run_in(macos, sys.executable, "-m", module)
    assert (ran.returncode, ran.stdout, ran.stderr) == (2, "", f"error: python -m {module} {NEEDS_LINUX}\n")


def test_make_refuses_to_start_a_cluster_before_it_installs_anything():
    ran = run_in(None, "make", "--dry-run", "--no-print-directory", "SYSTEM=Darwin", "cluster")
    assert (ran.returncode, ran.stdout, ran.stderr.count("\n")) == (2, "", 1)
    assert "make cluster needs Linux" in ran.stderr
    assert run_in(None, "make", "--dry-run", "SYSTEM=Darwin", "setup").returncode == 0
