"""Every command acts where the user thinks it does, or refuses. The walks cover new commands too."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from chaos.ctk.calls import on_trial
from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.qd.cli import kubeconfig_check
from controlplane.qd.cli.global_options import HONOURED, IRRELEVANT
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.machine.settings import MachineSettings, default_folder, pki_of
from controlplane.transport.tls import TlsFiles
from tests.unit.qd.cli.bench import ARGUMENTS, DECOY_ENDPOINT, ENDPOINT, GIVEN_ENDPOINT, LINES, Bench, only_reads
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.cli.rig import Rig
from tests.unit.qd.cli.walk import COMMANDS

#: Commands that act on this folder or machine, and that a user may still expect to reach the cluster of KUBECONFIG.
LOOK_REMOTE = ("certs", "snapshot prune --keep")
POD = "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: a, image: host}]}}"
TWO_NAMESPACES = """
{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: b, namespace: kube-system}}
"""


def kubeconfig(server: str, files: TlsFiles | None = None, name: str = "config", **context: str) -> str:
    servers = {"staging": {"server": f"{'https' if files else 'http'}://{server}"}}
    config = yaml.safe_load(kubeconfig_of("user", files, servers, current="staging", embed=True))
    config["contexts"][0]["context"] |= context
    Path(name).write_text(yaml.safe_dump(config))
    return name


def test_no_command_silently_ignores_a_kubeconfig_of_another_cluster(offline: Bench) -> None:
    other = {"KUBECONFIG": kubeconfig(ENDPOINT, offline.tls, "other")}
    for command, arguments in LINES:
        line = f"{command} {arguments}"
        connects = offline.check(["-e", ENDPOINT, *line.split()], "endpoints")[0] is HONOURED
        decision, code, said = offline.check(line.split(), "kubeconfig", env=other)
        if command.startswith(("local", "chaos", "doctor")):
            assert (code, said) == (None, ""), line
        elif connects or line.startswith(LOOK_REMOTE):
            assert decision is HONOURED, line
            assert code == (None if only_reads(command, arguments) else 2), line
            assert code is None or f"qd --folder {offline.decoy.root} " in said, line


def test_no_command_accepts_an_empty_argument(offline: Bench) -> None:
    for name, command in COMMANDS.items():
        words = [*name.split(), *ARGUMENTS.get(name, ("",))[0].split()]
        options = [one.opts[0] for one in command.params if isinstance(one, click.Option) and not one.is_flag]
        options = [one for one in options if one not in ("--store-user", "--store-ca", "--store-cert", "--store-key")]
        end = words.index("--") if "--" in words else len(words)
        lines = [[*words[:end], f"{option}=", *words[end:]] for option in options]
        if any(isinstance(one, click.Argument) and one.name != "command" for one in command.params):
            lines.append([*name.split(), ""])
        for line in lines:
            code, said = offline.run(line)
            assert (code, "it is empty" in said) == (2, True), line


@pytest.mark.parametrize("value", ["", " ", ","])
def test_an_empty_global_option_is_refused(offline: Bench, value: str) -> None:
    for option in (one.opts[0] for one in cli.params if one.expose_value):
        code, said = offline.run([option, value, "delete", "pods", "--all"])
        assert (code, "it is empty" in said) == (2, True), option


def test_no_destructive_command_accepts_an_empty_variable_that_it_would_obey_or_refuse(offline: Bench) -> None:
    for command, arguments in LINES:
        if only_reads(command, arguments) or all(one.name != "yes" for one in COMMANDS[command].params):
            continue
        for variable in ("QD_NAMESPACE", "QD_FOLDER", "QD_ENDPOINTS"):
            line = f"{command} {arguments}".split()
            option = "namespace" if variable == "QD_NAMESPACE" else "folder"
            decision, code, _ = offline.check(line, option, env={variable: ""})
            assert code == (None if decision is IRRELEVANT else 2), (line, variable)


@pytest.mark.parametrize(
    ("line", "variables", "code"),
    [
        ("snapshot restore s.qdsnap --yes", {"QD_NAMESPACE": "shop"}, 2),
        ("snapshot restore s.qdsnap --yes -n shop", {"QD_NAMESPACE": "other"}, None),
        ("snapshot restore s.qdsnap --yes --object deploy/a", {"QD_NAMESPACE": "shop"}, None),
        ("snapshot import a.yaml", {"QD_NAMESPACE": "shop"}, 2),
        ("certs issue user a --role edit", {"QD_NAMESPACE": "shop"}, 2),
        ("delete pods --all -n shop", {"QD_NAMESPACE": ""}, None),
        ("delete pod a", {"QD_FOLDER": "given", "QD_ENDPOINTS": ""}, None),
        ("delete pod a", {"QD_FOLDER": "given", "QD_ENDPOINTS": DECOY_ENDPOINT}, 2),
        ("delete pod a", {"QD_FOLDER": "given", "QD_ENDPOINTS": GIVEN_ENDPOINT}, None),
        (f"--folder given -e {DECOY_ENDPOINT} delete pod a", {}, 2),
        (f"-e {DECOY_ENDPOINT} delete pod a", {"QD_FOLDER": "given"}, None),
        ("--folder given local down --destroy", {"QD_ENDPOINTS": DECOY_ENDPOINT}, None),
        ("-n shop delete pods --all -A", {}, 2),
        ("delete pods --all -n shop -A", {}, 2),
        ("server --store-user=", {}, None),
        ("envtest run -- sh -c ,", {}, None),
    ],
)
def test_a_changing_command_does_not_ignore_a_variable_or_option(
    offline: Bench, line: str, variables: dict[str, str], code: int | None
) -> None:
    assert offline.check(line.split(), "namespace", env=variables)[1] == code


def test_no_dry_run_changes_an_object_or_a_file(bench: Bench, rig: Rig) -> None:
    """The rig has only the resource API, so commands that need more get as far as their first connection."""

    def state() -> tuple[int, dict[Path, bytes]]:
        files = (path for path in bench.folder.rglob("*") if path.is_file() and "lock" not in path.name.lower())
        return rig.store.revision, {path: path.read_bytes() for path in files}

    rig.put("{apiVersion: v1, kind: Node, metadata: {name: a}}")
    rig.ok("apply", "-f", "-", stdin=POD)
    before = state()
    for command, arguments in LINES:
        flags = {flag for one in COMMANDS[command].params for flag in one.opts}
        if "--dry-run" in flags:
            words = [*command.split(), *arguments.split(), *sorted({"--dry-run", "--yes"} & flags)]
            bench.run(words, obj=CliSettings(connect=rig.connect, connect_http=rig.connect_http))
            assert state() == before, words


class Comparison:
    """A cluster with TLS, here or on this machine. ``ids`` has the cluster id of each address that answers."""

    def __init__(self, pki: Pki, endpoint: str) -> None:
        self.pki = pki
        self.endpoint = endpoint
        self.ids = {endpoint: 1}
        self.used: list[CliSettings] = []

    async def cluster_id(self, endpoints: list[str], *_: object) -> int | None:
        return self.ids.get(endpoints[0])

    def connect(self, settings: CliSettings) -> None:
        self.used.append(settings)
        raise ConfigError("connected")

    def run(self, files: str, line: str = "delete pod a") -> Any:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECONFIG", files)
            return qd(*line.split())

    def connects(self, files: str, line: str = "delete pod a") -> bool:
        return self.run(files, line).stderr == "error: connected\n"


@pytest.fixture(params=["folder", "machine"])
def own(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Comparison:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    if request.param == "folder":
        cluster = LocalCluster.create(tmp_path / ".quarterdeck", plan(replicas=1, nodes=1, port_base=23_600, tls=True))
        made = Comparison(cluster.pki, cluster.spec.endpoints[0])
    else:
        made = Comparison(Pki.create(pki_of(default_folder()).folder), "127.0.0.1:23901")
        MachineSettings("m1", "127.0.0.1", 23_900).save(default_folder())
    monkeypatch.setattr(kubeconfig_check, "_cluster_id", made.cluster_id)
    for name in ("http", "client"):
        monkeypatch.setattr(CliSettings, name, lambda settings: made.connect(settings))
    return made


@pytest.mark.parametrize(("their_id", "is_same"), [(1, True), (2, False), (None, False)])
def test_an_unknown_address_with_the_same_ca_must_have_the_same_cluster_id(
    own: Comparison, their_id: int | None, is_same: bool
) -> None:
    own.ids |= {ENDPOINT: their_id} if their_id else {}
    assert own.connects(kubeconfig(ENDPOINT, own.pki.admin)) == is_same


def test_a_known_address_needs_no_answer_but_the_same_ca(own: Comparison) -> None:
    own.ids.clear()
    assert own.connects(kubeconfig(own.endpoint.replace("127.0.0.1", "localhost"), own.pki.admin))
    assert not own.connects(kubeconfig(own.endpoint, Pki.create(Path("other")).admin))
    assert not own.connects(kubeconfig(own.endpoint))


def test_the_first_current_context_of_a_list_counts(own: Comparison) -> None:
    same = kubeconfig(own.endpoint, own.pki.admin, "same")
    other = kubeconfig(ENDPOINT, None, "other")
    assert own.connects(f"missing:{same}:{other}")
    assert not own.connects(f"{other}:{same}")


@pytest.mark.parametrize(("files", "connects"), [("", True), (os.devnull, True), ("mistyped", False)])
def test_a_kubeconfig_that_cannot_be_read_may_name_another_cluster(own: Comparison, files: str, connects: bool) -> None:
    assert own.connects(files) == connects


def test_a_reading_command_names_its_cluster_and_the_advice_of_a_refusal_works(own: Comparison) -> None:
    other = kubeconfig(ENDPOINT, namespace="shop")
    assert own.run(other, "get pods").stderr.startswith("using the cluster in /")
    assert own.used[-1].default_namespace() == "default"
    option = own.run(other).stderr.partition("run `qd ")[2].partition(" ...")[0]
    assert own.connects(other, f"{option} delete pod a")


def test_a_variable_does_not_override_kubeconfig(own: Comparison, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_FOLDER", str(own.pki.folder.parent))
    assert not own.connects(kubeconfig(ENDPOINT))


def test_the_commands_of_kubectl_act_as_the_user_of_the_same_cluster(own: Comparison) -> None:
    own.pki.issue(identity.user("bob"))
    files = kubeconfig(own.endpoint, own.pki.files(identity.user("bob")))
    for line, user in (("delete pod a", "bob"), ("backup disable", "admin")):
        assert own.connects(files, line)
        assert own.used[-1].credentials().identity.name == user


def test_a_user_with_a_token_does_not_become_the_administrator(own: Comparison) -> None:
    config = yaml.safe_load(Path(kubeconfig(own.endpoint, own.pki.admin)).read_text())
    config["users"][0]["user"] = {"token": "hunter2"}
    Path("config").write_text(yaml.safe_dump(config))
    done = own.run("config")
    assert (own.used, "supports no tokens" in done.stderr, "hunter2" in done.stderr) == ([], True, False)


def test_the_namespace_of_the_same_cluster_is_the_default(
    rig: Rig, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", kubeconfig("127.0.0.1:1", namespace="kube-public"))
    rig.ok("apply", "-f", "-", stdin=TWO_NAMESPACES)
    assert rig.get(ConfigMap, "a", "kube-public")
    assert rig.run("delete", "configmap", "a", "-n", "default").exit_code == 1
    rig.ok("delete", "configmap", "a")


@pytest.mark.parametrize("verb", ["apply", "delete"])
@pytest.mark.parametrize("line", ["{} -n default", "-n default {}", "{}"])
def test_a_manifest_of_another_namespace_stops_the_whole_command(
    rig: Rig, verb: str, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if verb == "delete":
        rig.ok("apply", "-f", "-", stdin=TWO_NAMESPACES)
    if "-n" not in line:
        monkeypatch.setenv("QD_NAMESPACE", "default")
    before = rig.store.revision
    done = rig.run(*line.format(verb).split(), "-f", "-", stdin=TWO_NAMESPACES)
    assert (done.exit_code, rig.store.revision) == (1, before)
    assert 'object "kube-system" does not match the namespace "default"' in done.stderr


def test_the_namespace_in_a_manifest_of_a_cluster_scoped_kind_means_nothing(rig: Rig) -> None:
    manifest = "{apiVersion: v1, kind: Namespace, metadata: {name: a, namespace: other}}"
    rig.ok("apply", "-n", "default", "-f", "-", stdin=manifest)


@pytest.mark.parametrize(
    "line", ["delete -f - -l app=a", "-n shop delete namespaces --all", "describe cm a -l app=a", "drain node/"]
)
def test_a_limit_that_the_command_cannot_apply_is_refused(rig: Rig, line: str) -> None:
    rig.ok("apply", "-f", "-", stdin=TWO_NAMESPACES)
    before = rig.store.revision
    assert (rig.run(*line.split(), stdin=TWO_NAMESPACES).exit_code, rig.store.revision) == (2, before)


@pytest.mark.parametrize("variable", ["QD_CHAOS_NAMESPACE=", "QD_CHAOS_WORKLOAD=", f"QD_ENDPOINTS={ENDPOINT}"])
def test_an_action_of_chaos_toolkit_refuses_a_variable_that_it_would_ignore(
    cluster: LocalCluster, variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, value = variable.split("=")
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=name):
        on_trial(pytest.fail)


def test_make_clean_refuses_the_folder_of_another_cluster(tmp_path: Path) -> None:
    """Regression: it destroyed that cluster, and then deleted the files of the running one here."""
    Path(".quarterdeck").mkdir()
    clean = ["make", "-f", str(Path(__file__).parents[4] / "Makefile"), "clean"]
    for folder, is_kept in ((tmp_path / "other", True), (tmp_path / ".quarterdeck", False)):
        subprocess.run([*clean, f"QD_FOLDER={folder}"], capture_output=True, check=False)
        assert Path(".quarterdeck").exists() == is_kept
