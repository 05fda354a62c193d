"""The command of ``--check``, and the cluster that it reaches."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from chaos.app.cli import check_command
from chaos.app.gateway import qd_environment
from chaos.cluster.local import LocalDriver
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan


@pytest.mark.parametrize("given", ["./my check.sh", "my check.sh", "'./my check.sh'"])
def test_a_file_needs_neither_quotes_nor_a_folder(given: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my check.sh").touch(0o600)
    with pytest.raises(ConfigError, match=r"chmod \+x '\./my check\.sh'"):
        check_command(given)
    (tmp_path / "my check.sh").chmod(0o700)
    assert shlex.split(check_command(given)) == ["./my check.sh"]


@pytest.mark.parametrize("given", ["", "curl -f http://db/ | grep -q kept", "A=/b true"])
def test_a_shell_command_is_unchanged(given: str) -> None:
    assert check_command(given) == given


def test_a_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no such file"):
        check_command(str(tmp_path))


def test_qd_in_a_check_uses_the_temporary_cluster(tmp_path: Path) -> None:
    local = LocalCluster(tmp_path, plan(replicas=1, nodes=3, port_base=20_024, tls=True))
    variables = qd_environment(LocalDriver(local))
    assert variables.pop("QD_ENDPOINTS") == local.spec.endpoints[0]
    assert sorted(variables) == ["QD_CACERT", "QD_CERT", "QD_FOLDER", "QD_KEY"]
    assert all(Path(value).is_relative_to(tmp_path) for value in variables.values())
