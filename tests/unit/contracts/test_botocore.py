"""The undocumented parts of botocore that ``recovery.bucket`` depends on. No test here sends a request."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from botocore.config import Config
from botocore.configloader import load_config
from botocore.exceptions import BotoCoreError
from botocore.session import Session


class NotSentError(Exception):
    """Ends a call before its request is sent."""


@pytest.fixture(autouse=True)
def no_settings_of_the_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_PROFILE", raising=False)
    for variable in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(variable, str(tmp_path / "absent"))


def test_load_config_returns_profiles_and_services_and_raises_for_an_invalid_file(tmp_path: Path) -> None:
    (file := tmp_path / "config").write_text("[profile a]\nservices = b\n[services b]\ns3 =\n  endpoint_url = c\n")
    config = load_config(str(file))
    assert (config["profiles"], config["services"]) == ({"a": {"services": "b"}}, {"b": {"s3": {"endpoint_url": "c"}}})
    file.write_text("no section")
    with pytest.raises(BotoCoreError):
        load_config(str(file))


@pytest.mark.parametrize(("calculation", "has_checksum"), [("when_supported", True), ("when_required", False)])
def test_the_event_before_a_call_has_the_body_and_says_whether_botocore_adds_a_checksum(
    calculation: str, has_checksum: bool
) -> None:
    seen: dict[str, Any] = {}

    def stop(params: dict[str, Any], **_: object) -> None:
        seen.update(params)
        raise NotSentError

    session = Session()
    session.register("before-call.s3.PutObject", stop)
    config = Config(request_checksum_calculation=calculation, defaults_mode="legacy")
    client = session.create_client(
        "s3", "us-east-1", endpoint_url="http://store.invalid", aws_access_key_id="a", aws_secret_access_key="b",
        config=config,
    )  # fmt: skip
    with pytest.raises(NotSentError):
        client.put_object(Bucket="bucket", Key="key", Body=b"data")
    assert bool(seen["context"].get("checksum", {}).get("request_algorithm")) is has_checksum
    assert (seen["body"] if isinstance(seen["body"], bytes) else seen["body"].getvalue()) == b"data"
    assert isinstance(seen["headers"], dict)
