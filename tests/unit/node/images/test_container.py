"""Tests of the settings that a container gets from its image, such as the user and the command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Container, Pod
from node.images.container import ImageUser, of_image
from node.images.store import Image
from node.runtime.base import ContainerConfig, CreateError

PASSWD = f"root:x:0:0::/root:/bin/sh\napp:x:1001:0::/srv:/bin/sh\nodd:x:1002:{'0' * 11 + '9' * 5000}::/:\n"
GROUP = "root:x:0:app\napp:x:2001:\nmore:x:3001:app,other\n"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text(PASSWD)
    (tmp_path / "etc/group").write_text(GROUP)
    return tmp_path


def completed(root: Path, pod: Pod | None = None, **settings: Any) -> tuple[ContainerConfig, ImageUser]:
    container = Container(name="main")
    config = ContainerConfig("main", 0, "a:1", ("run",), {}, pod=pod or Pod(), container=container)
    return of_image(config, Image("sha256:1", root, settings))


@pytest.mark.parametrize(
    ("wanted", "user"),
    [
        ("", ImageUser(0, 0, (), "/root")),
        ("app", ImageUser(1001, 0, (0, 3001), "/srv")),
        ("1001", ImageUser(1001, 0, (0, 3001), "/srv")),
        ("app:app", ImageUser(1001, 2001, (0, 3001), "/srv")),
        ("77:88", ImageUser(77, 88, (), "/")),
    ],
)
def test_a_user_is_known_by_name_or_number_with_all_groups(root: Path, wanted: str, user: ImageUser) -> None:
    assert completed(root, User=wanted)[1] == user


@pytest.mark.parametrize("wanted", ["nobody", "app:none", "odd", "4294967295", "9" * 5000])
def test_a_user_that_is_none_is_refused(root: Path, wanted: str) -> None:
    with pytest.raises(CreateError, match="unable to find user"):
        completed(root, User=wanted)


@pytest.mark.parametrize(
    ("said", "meant"),
    [
        ("SIGQUIT", "SIGQUIT"),
        ("quit", "SIGQUIT"),
        ("3", "SIGQUIT"),
        ("", "SIGTERM"),
        ("SIGNONE", "SIGTERM"),
        ("0", "SIGTERM"),
        ("SIGRTMIN+3", "37"),
    ],
)
def test_the_signal_that_stops_it_has_a_name_or_a_number(root: Path, said: str, meant: str) -> None:
    assert completed(root, StopSignal=said)[0].stop_signal == meant


def test_its_own_variables_go_before_the_defaults(root: Path) -> None:
    env = completed(root, User="app", Env=["HOME=/own", "A=b=c", "=x", "EMPTY="])[0].env
    assert (env["HOME"], env["A"], env["EMPTY"]) == ("/own", "b=c", "")
    assert env["PATH"].endswith(":/sbin:/bin")


def test_an_entry_point_of_one_empty_string_is_ignored(root: Path) -> None:
    assert completed(root, Entrypoint=[""])[0].argv == ("run",)


@pytest.mark.parametrize(
    ("passwd", "group", "wanted", "user"),
    [
        ("app:x:1000:1000::/srv", "", "app", ImageUser(1000, 1000, (), "/srv")),
        ("app:x:1000:1000", "staff:x:50", "app:staff", ImageUser(1000, 50, (), "/")),
        ("app:x:1000", "", "app", ImageUser(1000, 0, (), "/")),
        ("app:x:1000:none", "", "1000", ImageUser(1000, 0, (), "/")),
        ("\n  app:x:01000:+7::/srv \r\n", " more:x:3:app \r\n#old:x:4:app", "1000", ImageUser(1000, 7, (3,), "/srv")),
        ("app:x:5:5:a\x0cb:/srv:/bin/sh:more", "", "app", ImageUser(5, 5, (), "/srv")),
        ("7:x:0:0::/root:", "8:x:0:", "7:8", ImageUser(7, 8, (), "/")),
    ],
)
def test_hand_written_lines_are_read_as_in_containerd(
    root: Path, passwd: str, group: str, wanted: str, user: ImageUser
) -> None:
    (root / "etc/passwd").write_text(passwd)
    (root / "etc/group").write_text(group)
    assert completed(root, User=wanted)[1] == user


@pytest.mark.parametrize("line", ["app", "app:x::1000", "app:x:l000:1000"])
def test_a_user_without_a_valid_id_does_not_become_root(root: Path, line: str) -> None:
    (root / "etc/passwd").write_text(line)
    with pytest.raises(CreateError, match="unable to find user"):
        completed(root, User="app")
