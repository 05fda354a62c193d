"""The kubeconfig of a local cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.kubeconfig import shared_address, write_kubeconfig
from controlplane.qd.local_cluster.spec import plan

SHARED = "127.96.0.1:443"


def made(folder: Path, *, tls: bool = False) -> LocalCluster:
    return LocalCluster.create(folder / "c", plan(replicas=3, nodes=0, port_base=20_000, tls=tls))


def written(cluster: LocalCluster, shared: str | None) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load(write_kubeconfig(cluster, shared).read_text())
    return found


def choose(cluster: LocalCluster, context: str) -> None:
    """Select a context as `kubectl config use-context` does."""
    path = cluster.root / "kubeconfig"
    path.write_text(yaml.safe_dump({**yaml.safe_load(path.read_text()), "current-context": context}))


@pytest.mark.parametrize("tls", [True, False])
def test_the_address_of_all_replicas_comes_first_and_each_has_a_context(tmp_path: Path, tls: bool) -> None:
    cluster = made(tmp_path, tls=tls)
    config = written(cluster, SHARED)
    assert (cluster.root / "kubeconfig").stat().st_mode & 0o777 == 0o600
    assert [context["name"] for context in config["contexts"]] == ["quarterdeck", "r1", "r2", "r3"]
    assert config["current-context"] == "quarterdeck"
    scheme = "https" if tls else "http"
    servers = [one["cluster"] for one in config["clusters"]]
    assert [server["server"] for server in servers[:2]] == [f"{scheme}://{SHARED}", f"{scheme}://127.0.0.1:20010"]
    assert [server.get("tls-server-name") for server in servers[:2]] == (["localhost", None] if tls else [None, None])
    files = [Path(file) for file in config["users"][0]["user"].values()]
    assert [file.is_file() for file in files] == ([True, True] if tls else [])


def test_a_context_that_was_chosen_stays_while_it_exists(tmp_path: Path) -> None:
    cluster = made(tmp_path)
    written(cluster, SHARED)
    choose(cluster, "r3")
    assert written(cluster, SHARED)["current-context"] == "r3"
    cluster.become(cluster.spec.without_replica("r3"))
    assert written(cluster, SHARED)["current-context"] == "quarterdeck"


def test_the_shared_address_is_current_as_soon_as_there_is_one(tmp_path: Path) -> None:
    """Regression: an existing file kept r1 as its current context, although no user had chosen r1."""
    cluster = made(tmp_path)
    assert written(cluster, None)["current-context"] == "r1"
    assert written(cluster, SHARED)["current-context"] == "quarterdeck"
    assert written(cluster, None)["current-context"] == "r1"


async def test_without_agents_no_shared_address_is_waited_for(tmp_path: Path) -> None:
    assert await shared_address(made(tmp_path), timeout_s=60) is None


def test_certificates_of_replicas_have_the_names_that_pods_call_the_api_by(tmp_path: Path) -> None:
    cluster = made(tmp_path, tls=True)
    cluster.argv("r1")
    (names,) = [issued.certificate.names for issued in cluster.pki.all() if issued.path.stem == "r1"]
    assert {"localhost", "127.0.0.1", "kubernetes.default.svc", cluster.spec.api_names[-1]} <= set(names)
