"""Rules for ``proto/``: users can compile it, its public parts have comments, and ``buf breaking`` guards it."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from chaos import releases
from tests.manual.grpc_services import PACKAGE, comments, public_files
from tests.tidy.sources import ROOT

PROTO = ROOT / "proto"
LAST_RELEASE = ROOT / "tests" / "golden" / "proto" / f"{releases.newest()}.binpb.gz"


def option(text: str, name: str) -> str:
    found = re.search(rf"^{name} (?:= )?(.*);$", text, re.MULTILINE)
    return found[1] if found else ""


def test_each_proto_package_has_its_own_package_in_go_and_in_java() -> None:
    """Kubernetes' packages repeat names such as Event, and they share one folder here."""
    texts = [path.read_text() for path in PROTO.rglob("*.proto")]
    for name in ("option go_package", "option java_package"):
        pairs = {(option(text, "package"), option(text, name)) for text in texts}
        assert [package for package, value in pairs if not value] == []
        assert len(pairs) == len(dict(pairs)) == len({value for _, value in pairs})
    assert {option(text, "option java_multiple_files") for text in texts} == {"true"}
    assert all(option(text, "option java_outer_classname").endswith('Proto"') for text in texts)


def test_every_public_service_method_and_message_has_a_comment() -> None:
    missing = []
    for file in public_files().values():
        names = [service.name for service in file.service]
        names += [f"{service.name}.{method.name}" for service in file.service for method in service.method]
        names += [message.name for message in file.message_type if file.package == PACKAGE]
        missing += [f"{file.name}: {name}" for name in set(names) - comments(file).keys()]
    assert missing == []


def test_the_descriptors_of_the_last_release_are_saved() -> None:
    assert LAST_RELEASE.is_file(), "see 'Making a release' in docs/reference/releases.md"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ("bool dry_run = 3;", "bool dry_run = 99;", 'field "3" with name "dry_run"'),
        ("bool dry_run = 3;", "string dry_run = 3;", "changed type"),
        ("bool dry_run = 3;", "bool pretend = 3;", "changed name"),
        ("rpc Kinds(", "rpc ListKinds(", 'RPC "Kinds"'),
        ("bool dry_run = 3;", "bool dry_run = 3; bool added = 99;", ""),
    ],
)
def test_buf_refuses_changes_but_allows_additions(tmp_path: Path, old: str, new: str, complaint: str) -> None:
    api = shutil.copytree(PROTO, tmp_path / "proto") / "quarterdeck" / "v1" / "api.proto"
    assert old in api.read_text()
    api.write_text(api.read_text().replace(old, new))
    command = (Path(sys.executable).with_name("buf"), "breaking", "proto", "--against", LAST_RELEASE)
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert complaint in result.stdout
    assert (result.returncode != 0) == bool(complaint), result.stdout + result.stderr
