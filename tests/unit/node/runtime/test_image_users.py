"""Tests of the users that containers get from an agent without root."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.host import subordinate_ids
from controlplane.base.host.subordinate_ids import SubordinateIds
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSecurityContext, PodSpec
from node.images.container import switched_user
from node.images.store import Image
from node.runtime.base import ContainerConfig, Mount
from node.runtime.image_users import plan_container
from node.runtime.mounts import MountNamespaces

IF_ROOT = '#!/bin/sh\nif [ "$(id -u)" = 0 ]; then\n  {}\nfi\n'


class Agent:
    """An image with the entry point ``start``, and the events of its pod."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.events: list[str] = []
        for name in ("etc", "bin"):
            (folder / "root" / name).mkdir(parents=True)
        (folder / "root/etc/passwd").write_text("root:x:0:0::/root:\nredis:x:999:998::/data:\n")
        (folder / "owners").touch()

    def plan(
        self, script: str = "", user: str = "", earlier: Mapping[str, str] | None = None, **context: Any
    ) -> tuple[str, tuple[int, int], tuple[int, ...]]:
        """Return the kind of namespaces, the IDs in the container, and the IDs to which its first process switches."""
        (self.folder / "root/bin/start").write_text(script)
        image = Image("sha256:1", self.folder / "root", {"Entrypoint": ["start"], "User": user})
        pod = Pod(spec=PodSpec(initContainers=[Container(name="init")], securityContext=PodSecurityContext(**context)))
        config = ContainerConfig(
            "main",
            0,
            "a:1",
            (),
            {},
            pod=pod,
            container=Container(),
            tell=lambda *said: self.events.append(" ".join(said)),
        )
        config, root, namespaces = plan_container(config, image, self.folder, MountNamespaces("user"), earlier or {})
        return namespaces.kind, root.ids, tuple(config.run_as)


@pytest.fixture
def with_ids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Agent:
    monkeypatch.setattr(subordinate_ids, "find", lambda: SubordinateIds(("as-root",)))
    return Agent(tmp_path)


@pytest.fixture
def without_ids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Agent:
    monkeypatch.setattr(subordinate_ids, "find", lambda: SubordinateIds(why_none="install uidmap"))
    return Agent(tmp_path)


def test_a_container_that_starts_as_root_gets_subordinate_ids_whichever_container_starts_first(with_ids: Agent) -> None:
    assert with_ids.plan() == with_ids.plan(earlier={"other": "user"}) == ("subordinate", (0, 0), ())
    assert with_ids.plan(user="redis", earlier={"other": "subordinate"}) == ("user", (999, 998), ())


@pytest.mark.parametrize("name", ["init", "main"])
def test_a_container_keeps_the_kind_of_users_of_init_containers_and_earlier_runs(with_ids: Agent, name: str) -> None:
    assert with_ids.plan(user="redis", earlier={name: "subordinate"}) == ("subordinate", (999, 998), (999, 998))
    assert with_ids.plan(earlier={name: "user"}) == ("user", (0, 0), ())


def test_a_pod_that_names_its_user_or_group_keeps_a_single_user(with_ids: Agent) -> None:
    assert with_ids.plan(fsGroup=7)[0] == with_ids.plan(runAsUser=7, earlier={"init": "subordinate"})[0] == "user"
    assert with_ids.plan(user="70000", earlier={"init": "subordinate"})[0] == "user"


def test_an_image_without_a_list_of_owners_has_a_single_user(with_ids: Agent) -> None:
    (with_ids.folder / "owners").unlink()
    assert with_ids.plan()[0] == "user"


@pytest.mark.parametrize(
    "switch",
    [
        'exec gosu redis "$0" "$@"',
        'exec su-exec redis:redis "$BASH_SOURCE" "$@"',
        'SETPRIV="/usr/bin/setpriv --reuid redis --regid redis --clear-groups"',
        'exec su -s /bin/sh redis -c "$0"',
        'exec chpst -u redis "$0"',
        'exec chroot --userspec=999:998 / "$0"',
    ],
)
def test_a_single_user_is_the_one_to_whom_the_entry_point_would_switch(without_ids: Agent, switch: str) -> None:
    assert without_ids.plan(IF_ROOT.format(switch)) == ("user", (999, 998), ())
    assert without_ids.events == [
        "Normal SingleUser Container main cannot switch users (install uidmap), so it starts as the user redis"
    ]


@pytest.mark.parametrize("script", ["", IF_ROOT.format("# gosu redis"), "#!/bin/sh\nexec gosu redis redis-server\n"])
def test_other_programs_start_as_root(without_ids: Agent, script: str) -> None:
    assert (without_ids.plan(script), without_ids.events) == (("user", (0, 0), ()), [])


def test_a_warning_gives_advice_if_the_user_of_the_entry_point_cannot_be_used(without_ids: Agent) -> None:
    assert without_ids.plan(IF_ROOT.format('exec gosu "$WHO" "$0"'))[1] == (0, 0)
    assert without_ids.plan(IF_ROOT.format('exec gosu redis "$0"'), runAsUser=0)[1] == (0, 0)
    problem = "Warning SingleUser Container main cannot switch users (install uidmap). If it does not start,"
    assert without_ids.events == [f"{problem} set securityContext.runAsUser", f"{problem} remove runAsUser: 0"]


def test_the_search_for_the_entry_point_has_a_limit(without_ids: Agent) -> None:
    """The search runs in the agent's event loop, and an image can have millions of directories in its PATH."""
    root = without_ids.folder / "root"
    (root / "bin/start").write_text(IF_ROOT.format('exec gosu redis "$0"'))

    def user_after(directories: int) -> str | None:
        config = ContainerConfig("main", 0, "a:1", ("start",), {"PATH": "/none:" * directories + "/bin"}, "/")
        return switched_user(config, Image("sha256:1", root, {}))

    assert (user_after(10), user_after(1_000)) == ("redis", None)


@pytest.mark.parametrize(
    ("command", "user"),
    [
        (["sh", "-c", "echo first && exec start --flag"], "redis"),
        (["/bin/tini", "--", "/bin/start"], "redis"),
        (["sh", "-c", 'exec "${ENTRY}"'], "redis"),
        (["sh", "/scripts/wrapper.sh"], "redis"),
        (["sh", "-c", "sleep infinity"], None),
    ],
)
def test_an_entry_point_is_found_behind_wrappers(without_ids: Agent, command: list[str], user: str | None) -> None:
    """Regression: a wrapped entry point started itself again and again, while its pod was ready."""
    root, volume = without_ids.folder / "root", without_ids.folder / "volume"
    (root / "bin/start").write_text(IF_ROOT.format('exec gosu "$WHO" "$0"'))
    volume.mkdir()
    (volume / "wrapper.sh").write_text("exec start\n")
    env = {"PATH": "/bin", "ENTRY": "start", "WHO": "redis"}
    config = ContainerConfig("main", 0, "a:1", tuple(command), env, "/", mounts=[Mount("/scripts", volume)])
    assert switched_user(config, Image("sha256:1", root, {})) == user
