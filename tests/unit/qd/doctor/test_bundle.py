"""The bundle for a bug report has the logs and the settings, and no secrets."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from controlplane.base.errors import ConfigError
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.local.pki import Pki
from controlplane.qd.cli import bundle, doctor
from controlplane.qd.cli.status import ClusterStatus
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.doctor.check import CheckReport
from controlplane.qd.doctor.redaction import Redactor
from controlplane.qd.machine.settings import MachineSettings


@pytest.mark.parametrize(
    "text",
    [
        "password=SeCrEt-123 next=1",
        '{"cluster_token": "SeCrEt-123", "next": 1}',
        "url=s3://key:SeCrEt-123@bucket/next",
        "url=https://user:SeCrEt-123@x@host/next",
        "url=s3://key:ab/SeCrEt-123@bucket/next",
        "SECRET_KEY=SeCrEt-123 next",
        "password: SeCrEt-123 next",
        "Authorization: Bearer SeCrEt-123-SeCrEt next",
        '["--store-password",\n "SeCrEt-123", "next"]',
        "--cluster-token SeCrEt-123 --next",
        "https://host/a?X-Amz-Signature=SeCrEt-123&next",
        "AWS_SECRET_ACCESS_KEY='SeCrEt 123' next",
        "-----BEGIN EC PRIVATE KEY-----\nSeCrEt\n-----END EC PRIVATE KEY-----\nnext",
        "said eyJhbGciOiJSUzI1.eyJhdWQiOlsi.SeCrEt next",
        f"qd join 10.0.0.1 secret.{'a' * 26}.{'b' * 56} next",
        "the container printed secret-of-a-pod, next",
        "in Base64: c2VjcmV0LW9mLWEtcG9k next",
    ],
)
def test_credentials_and_known_values_are_removed_and_the_rest_stays(text: str) -> None:
    cleaned = Redactor([b"secret-of-a-pod", b"next"]).clean(text)
    assert not [part for part in ("SeCrEt", "secret-of", "secret.a", "c2VjcmV0") if part in cleaned]
    assert "next" in cleaned


def test_a_secret_that_contains_a_credential_is_removed_as_a_whole() -> None:
    """Regression: after the credential was replaced, the rest of the secret was not recognized."""
    secret = "host=db password=abc key=SeCrEt/é"
    assert Redactor([secret.encode()]).clean(f"said {secret} twice: {quote(secret, safe='')}") == (
        "said [removed] twice: [removed]"
    )


def test_messages_of_pods_are_left_out_of_the_status() -> None:
    """A termination message can be the end of the pod's log."""
    crash = ClusterFinding("pod_crashing", "card 4111", "Read its log", "Pod a", "Error", pods=("default/a",))
    status = ClusterStatus("r1", 1, [], [], [], {}, 0, [str(crash)], None, [crash])
    text = bundle._status_text(status)
    assert "4111" not in text
    assert json.loads(text)["problems"] == ["Pod a: Error. Read its log"]


def test_ordinary_log_lines_stay_as_they_are() -> None:
    line = "2026-01-01T10:00:00Z I quarterdeck.api event=token_algorithm url=https://10.0.0.1:7410/x secrets=3"
    assert Redactor([]).clean(line) == line


def test_a_machine_that_is_down_gives_a_bundle_without_keys_and_tokens(tmp_path: Path, monkeypatch) -> None:
    async def unreachable(_: object) -> None:
        raise ConfigError("nothing answers")

    folder, file = tmp_path / "m1", tmp_path / "report.tar.gz"
    Pki.create(folder / "pki")
    arguments = ("--archive=s3://id:bucket-password@b/x",)
    MachineSettings("m1", "127.0.0.1", cluster_token="f00dfeedcafe", replica_args=arguments).save(folder)
    (folder / "log").mkdir()
    (folder / "log" / "replica.log").write_text("old line\n" * 300_000 + "started with f00dfeedcafe\n")
    monkeypatch.setattr(bundle, "gather", unreachable)
    monkeypatch.setattr(bundle, "read_timeline", unreachable)
    (tmp_path / "journalctl").write_text('#!/bin/sh\necho "$1 said f00dfeedcafe"')
    (tmp_path / "journalctl").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(bundle.unit, "is_installed", lambda _: True)
    monkeypatch.setattr(bundle, "_metrics_at", lambda _: "up 1")
    monkeypatch.setattr(bundle, "_LOG_BYTES_MAX", 100)
    monkeypatch.setattr(doctor, "role_of_machine", lambda *_: None)
    monkeypatch.setattr(doctor, "check_up", lambda *_: iter([("disk", CheckReport.bad("it is slow", "buy another"))]))

    assert CliRunner().invoke(doctor.doctor, ["--data-dir", str(folder)], obj=CliSettings()).exit_code == 1
    result = CliRunner().invoke(doctor.doctor, ["--data-dir", str(folder), "--bundle", str(file)], obj=CliSettings())

    assert result.exit_code == 1, result.output
    assert "It lacks all or a part of status.json, events.txt, timeline.txt" in result.output
    assert "read it before you share it" in " ".join(result.output.split())
    assert file.stat().st_mode & 0o777 == 0o600
    with tarfile.open(file) as archive:
        texts = {one.name.partition("/")[2]: archive.extractfile(one).read().decode() for one in archive}
    assert texts["log/replica.log"] == "old line\n" * 8 + "started with [removed]\n"
    assert json.loads(texts["machine.json"])["cluster_token"] == "[removed]"
    assert "fix: buy another" in texts["doctor.txt"]
    assert "nothing answers" in texts["status.txt"]
    assert texts["log/server.log"] == "--unit=quarterdeck.service said [removed]\n"
    assert not [word for word in ("f00dfeedcafe", "bucket-password", "PRIVATE KEY") if word in str(texts)]
