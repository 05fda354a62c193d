"""The options that ``make`` passes on to ``qd``."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from controlplane.qd.local_cluster.spec import plan
from tests.unit.local.support import script

ROOT = Path(__file__).parents[4]
NAMES = ("REPLICAS", "NODES", "PORT_BASE", "STORE", "TLS", "HOSTS")
EXAMPLE = ["--apply", "examples/web.yaml"]


def would_run(*words: str, env: dict[str, str] | None = None) -> list[str]:
    """The arguments of the first ``qd`` command that ``make WORDS`` would run."""
    around = {name: value for name, value in os.environ.items() if name not in {*NAMES, "MAKEFLAGS", "MAKELEVEL"}}
    done = subprocess.run(
        ["make", "--dry-run", *words], cwd=ROOT, env=around | (env or {}), capture_output=True, text=True, check=True
    )
    line = next(line for line in done.stdout.splitlines() if "bin/qd " in line)
    return line.partition("bin/qd ")[2].split()


@pytest.mark.parametrize(
    ("words", "env", "said"),
    [
        ((), {}, []),
        ((), {"PORT_BASE": "9400"}, ["--port-base", "9400"]),
        (("NODES=5", "TLS=off"), {}, ["--nodes", "5", "--no-tls"]),
    ],
)
def test_make_cluster_passes_on_the_given_variables(
    words: tuple[str, ...], env: dict[str, str], said: list[str], tmp_path: Path
) -> None:
    """Regression: ``PORT_BASE=9400 make cluster; make down; make cluster`` was refused."""
    env = env | {"QD_FOLDER": str(tmp_path)}
    assert would_run("cluster", *words, env=env) == ["local", "up", *said, "--apply", "examples/web.yaml"]
    (tmp_path / "has-example").touch()
    assert would_run("cluster", *words, env=env) == ["local", "up", *said], "the user may have changed the example"


@pytest.mark.parametrize(
    ("target", "command", "rest"), [("chaos", ["local", "up"], EXAMPLE), ("soak", ["chaos", "soak"], ["--hours", "1"])]
)
@pytest.mark.parametrize(
    ("uid", "env", "hosts"),
    [
        (0, {}, ["--hosts", "netns"]),
        (1000, {}, ["--hosts", "links"]),
        (0, {"HOSTS": "loopback"}, ["--hosts", "loopback"]),
        # with an external etcd there are no links between replicas to relay
        (1000, {"STORE": "etcd"}, ["--store", "etcd"]),
    ],
)
def test_a_new_cluster_for_chaos_has_links_that_can_be_cut(
    target: str, command: list[str], rest: list[str], uid: int, env: dict[str, str], hosts: list[str], tmp_path: Path
) -> None:
    """Regression: every network experiment ended INCONCLUSIVE, and ``make chaos`` failed."""
    script(tmp_path / "id", f"echo {uid}")
    for program in ("ip", "nft"):
        script(tmp_path / program, "exit 1")
    env = env | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "QD_FOLDER": str(tmp_path)}
    assert would_run(target, env=env) == [*command, *hosts, *rest]


@pytest.mark.parametrize(
    ("shape", "hosts"),
    [
        ({"nodes": 3}, ["--hosts", "links"]),
        ({"nodes": 3, "hosts": "netns"}, []),
        ({"nodes": 21}, []),
        ({"nodes": 3, "store": "etcd"}, []),
    ],
)
def test_chaos_asks_for_relays_in_the_cluster_that_is_there(
    shape: dict[str, Any], hosts: list[str], tmp_path: Path
) -> None:
    plan(replicas=3, port_base=7400, **shape).save(tmp_path / "cluster.json")
    assert would_run("chaos", env={"QD_FOLDER": str(tmp_path)}) == ["local", "up", *hosts, *EXAMPLE]
