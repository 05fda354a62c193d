"""``qd forecast`` with a dump, and with a kubeconfig for a small server of the test's own."""

from __future__ import annotations

import json
import shlex
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil
import pytest
import yaml
from click.testing import CliRunner

from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.qd.cli.main import cli

READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
OWNER = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "uid": "web", "controller": True}
ITEMS = {
    "Node": [{"metadata": {"name": name}, "status": READY} for name in "ab"],
    "Pod": [
        {"metadata": {"name": "web", "ownerReferences": [OWNER]}, "spec": {"nodeName": "a", "new": 1}, "status": READY}
    ],
}
OBJECTS = [{"apiVersion": "v1", "kind": kind, **one} for kind, items in ITEMS.items() for one in items]
OBJECTS.append({"apiVersion": "longhorn.io/v1beta2", "kind": "Node", "metadata": {"name": "b"}})
LISTS = [json.dumps({"apiVersion": "v1", "kind": f"{kind}List", "items": items}) for kind, items in ITEMS.items()]
LOG = b"\n==== START logs for container a of pod b/c ====\n{\xff==== END logs for container a of pod b/c ====\n"


def forecast(*words, **options):
    return CliRunner().invoke(cli, ["forecast", *map(str, words)], catch_exceptions=False, **options)


@pytest.mark.parametrize(
    "files",
    [
        [json.dumps({"kind": "List", "items": OBJECTS * 2}).encode()],
        [yaml.dump_all(OBJECTS).encode("utf-16")],
        [LOG.join(map(str.encode, LISTS))],
        [LOG.decode("latin-1").join(LISTS).encode("utf-16")],
        list(map(str.encode, LISTS)),
    ],
    ids=["list", "documents", "cluster-info", "cluster-info in UTF-16", "folder"],
)
def test_all_forms_of_a_dump_are_read(tmp_path, files):
    for number, data in enumerate(files):
        (tmp_path / f"{number}.json").write_bytes(data)
    said = forecast("-f", tmp_path).stdout
    assert "the cluster replaces pod default/web only after 50 s" in said
    assert "incomplete: cannot read services, so Services without endpoints are missing: the dump has none" in said


@pytest.mark.parametrize(("text", "said"), [(LISTS[0], "cannot read pods"), ("sesame\nb: c", "not valid YAML: line 2")])
def test_an_unusable_dump_is_refused_without_quoting_it(tmp_path, text, said):
    (tmp_path / "dump").write_text(text)
    result = forecast("-f", tmp_path / "dump")
    assert (bool(result.exit_code), said in result.stderr, "sesame" in result.stderr) == (True, True, False)


def test_a_node_that_the_dump_lacks_is_named(tmp_path):
    (tmp_path / "dump").write_text(json.dumps(OBJECTS[1:]))
    assert "incomplete: the dump has pods on a, but not these nodes" in forecast("-f", tmp_path / "dump").stdout


@pytest.mark.parametrize("data", [b"address: ***HIDDEN***:9000", b'{"items": [', b"\xff\xfe\0", b"\x1f\x8b\x08\xff"])
def test_a_broken_file_among_others_makes_the_forecast_incomplete(tmp_path, data):
    (tmp_path / "bad.yaml").write_bytes(data)
    (tmp_path / "good.json").write_text(json.dumps(OBJECTS))
    for words in (["-f", tmp_path], [f"--file={one}" for one in tmp_path.iterdir()]):
        said = forecast(*words).stdout
        assert "replaces pod default/web" in said
        assert "bad.yaml" in said.partition("incomplete: a file is left out")[2]


@pytest.mark.parametrize(("number", "name"), [(0, "Node a"), (2, "Pod default/web")])
@pytest.mark.parametrize(("right", "wrong"), [("True", "true"), ("Ready", "Ready "), ("conditions", "Conditions")])
def test_garbled_readiness_makes_the_forecast_incomplete(tmp_path, number, name, right, wrong):
    garbled = json.loads(json.dumps(OBJECTS[number]).replace(right, wrong))
    (tmp_path / "dump").write_text(json.dumps([*OBJECTS, garbled]))
    assert f"incomplete: the phase or Ready condition of {name} is" in forecast("-f", tmp_path / "dump").stdout


def test_printed_commands_show_the_rest_of_the_same_forecast(tmp_path):
    owners = ({"name": f"p{n}", "ownerReferences": [OWNER | {"uid": f"u{n}", "name": f"o{n}"}]} for n in range(12))
    pods = [OBJECTS[2] | {"metadata": one, "spec": {"nodeName": "a", "nodeSelector": {"x": "y"}}} for one in owners]
    (tmp_path / "Al's $nodes").write_text(LISTS[0])
    (tmp_path / "the pods").write_text(json.dumps(pods))
    options = ["--lasting", *(f"--file={one}" for one in tmp_path.iterdir())]
    said = forecast(*options).stdout
    commands = [shlex.split(line.partition(": qd forecast")[2]) for line in said.splitlines() if ": qd " in line]
    whole = forecast(*options, "-v").stdout
    assert [forecast(*words).stdout for words in commands] == [forecast(*options, "a").stdout, whole]
    assert [(text.count("\nincomplete:"), text.count("\nnote:")) for text in (said, whole)] == [(3, 3), (6, 4)]


class PagedApi(BaseHTTPRequestHandler):
    """Serves one object in each page. The first token has expired, and all other kinds are forbidden."""

    def do_GET(self):
        self.server.asked.append((self.path, self.headers["Authorization"]))
        items = ITEMS.get(self.path.partition("?")[0].removeprefix("/api/v1/")[:-1].title())
        status, body = (200, {"gitVersion": "v1.30.1"}) if self.path == "/version" else (403, {})
        if items:
            rest = items["continue=" in self.path :]
            status = 410 if len(self.server.asked) == 2 else 200
            body = {"items": rest[:1], "metadata": {"continue": "next" if rest[1:] else ""}}
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.mark.slow
@pytest.mark.needs("kubectl", "kubernetes-client")
def test_a_cluster_is_read_in_pages_with_the_token_of_an_exec_plugin(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("controlplane.qd.machine.settings.reached_from_here", lambda _folder: None)
    files, tls = (
        Pki.create(tmp_path / "pki").ensure(identity.member("r1"), ["127.0.0.1"]),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
    )
    tls.load_cert_chain(files.cert, files.key)
    version = {"apiVersion": "client.authentication.k8s.io/v1beta1"}
    credential = json.dumps({**version, "kind": "ExecCredential", "status": {"token": "sesame"}})
    with ThreadingHTTPServer(("127.0.0.1", 0), PagedApi) as server:
        server.socket, server.asked = tls.wrap_socket(server.socket, server_side=True), []
        cluster = {"server": f"https://127.0.0.1:{server.server_port}", "certificate-authority": str(files.ca)}
        config = {
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"exec": {**version, "command": "echo", "args": [credential]}}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "x",
        }
        (tmp_path / "config").write_text(json.dumps(config))
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            said = forecast(env={"KUBECONFIG": "config"}).output
        finally:
            server.shutdown()
    assert "the cluster replaces pod default/web only after 40 s" in said
    assert "caveats: env KUBECONFIG=config qd forecast -v" in said
    assert "budgets that block are missing: 403 Forbidden" in said
    assert {("secret" in path, token) for path, token in server.asked} == {(False, "Bearer sesame")}
    assert [forecast("--kubeconfig=config", f"--context={name}").exit_code for name in "xy"] == [3, 2]
    assert "kubectl" not in [child.name() for child in psutil.Process().children()]
