"""A host that cannot confine pods starts none without the user's consent."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from chaos.app import confinement, session
from chaos.app.obstacles import NotWorkingError
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common import options
from tests.unit.chaos.app.shop import workload


@pytest.mark.parametrize(("answer", "code", "starts"), [(None, 2, 0), ("\n", 1, 0), ("y\n", 4, 1)])
def test_a_script_is_refused_and_a_terminal_is_asked(tmp_path: Path, monkeypatch, answer, code, starts) -> None:
    monkeypatch.delenv("QD_YES", raising=False)
    monkeypatch.setattr(confinement, "_IN_PRIVATE_NETWORK", ("false",))
    monkeypatch.setattr(options, "has_terminal", lambda: answer is not None)
    monkeypatch.setattr(session, "_start_and_play", start := AsyncMock(side_effect=NotWorkingError("started")))
    (web := tmp_path / "web.json").write_text(json.dumps(workload("web")))
    (first := tmp_path / "first.yaml").write_text(
        "---\n{apiVersion: v1, kind: Secret, metadata: {name: production}, stringData: {password: hunter2}}\n"
        "---\n{apiVersion: batch/v1, kind: Job, metadata: {name: migrate, annotations: {helm.sh/hook: pre-install}}}"
    )
    words = [f"--folder={tmp_path}", "chaos", "app", str(web), f"--install={first}", "--no-machines", "--check=true"]
    done = CliRunner().invoke(cli, words, input=answer)
    assert (done.exit_code, start.await_count) == (code, starts), done.output
    assert all(word in done.output for word in ("production", "migrate", "--allow-egress"))
    assert "hunter2" not in done.output
