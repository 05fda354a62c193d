"""``qd envtest env`` writes the programs that envtest starts."""

import subprocess

from click.testing import CliRunner

from controlplane.envtest.cli import envtest


def env(*words):
    return CliRunner().invoke(envtest, ["env", *map(str, words)])


def test_a_shell_finds_the_programs_in_a_folder_with_any_name(tmp_path):
    script = (
        env("--dir", tmp_path / "it's $here").output + '"$TEST_ASSET_ETCD" --help; "$TEST_ASSET_KUBE_APISERVER" --help'
    )
    said = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=True).stdout
    assert said.count("Quarterdeck in the place of") == 2
    assert "--insecure-port" not in said


def test_a_folder_with_real_programs_is_not_overwritten(tmp_path):
    (tmp_path / "kube-apiserver").write_bytes(b"\x7fELF")
    result = env("--dir", tmp_path)
    assert result.exit_code == 2
    assert [(file.name, file.read_bytes()) for file in tmp_path.iterdir()] == [("kube-apiserver", b"\x7fELF")]


def test_kubectl_runs_the_next_kubectl_on_the_path(tmp_path):
    env("--dir", tmp_path / "ours")
    (tmp_path / "kubectl").write_text('#!/bin/sh\necho "real $1"\n')
    (tmp_path / "kubectl").chmod(0o755)
    path = {"PATH": f"{tmp_path / 'ours'}:{tmp_path}"}
    assert subprocess.check_output([tmp_path / "ours" / "kubectl", "a b"], env=path) == b"real a b\n"
