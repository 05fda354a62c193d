"""The applications of ``examples/`` on a cluster that runs images.

All tests share one cluster, because each start occupies both processors for many seconds."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from controlplane.qd.local_cluster.containerd import missing
from tests.apps.images import build_images, import_images
from tests.apps.public_images import IMAGES
from tests.conftest import not_run
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import QD, REPOSITORY, Qd, wait_until

PORT_BASE = 27_000
#: A limit that only detects hangs, because the machine may be busy.
PATIENCE_S = 120.0
EXAMPLES = ("wordpress", "redis", "nightly", "guestbook")


class Cluster:
    """Three replicas and three nodes, on which all applications are applied."""

    def __init__(self, qd: Qd) -> None:
        self.qd = qd
        self.kubectl = Kubectl(qd)

    def get(self, *what: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.kubectl("get", *what, "-o", "json"))
        return found

    def apply(self, manifest: dict[str, Any]) -> None:
        path = self.qd.folder / "manifest.json"
        path.write_text(json.dumps(manifest))
        self.kubectl("apply", "-f", str(path))

    def until(self, *words: str) -> None:
        """Run ``kubectl rollout status`` or ``kubectl wait``, and repeat it until it succeeds."""
        deadline_s = time.monotonic() + PATIENCE_S
        while (done := self.kubectl.run(*words, "--timeout=50s")).returncode != 0:
            if time.monotonic() > deadline_s:
                seen = [self.kubectl.run("get", what, "-o", "wide").stdout for what in ("nodes", "pods", "events")]
                pytest.fail("\n".join([" ".join(words), done.stderr, *seen]))
            time.sleep(0.5)

    def address(self, service: str) -> str:
        """The Service's address, which this host can also reach."""
        return str(self.get("service", service)["spec"]["clusterIP"])

    def play(self, experiment: Path | dict[str, Any], **environment: str) -> None:
        """Run an experiment with Chaos Toolkit. The experiment must succeed."""
        if isinstance(experiment, dict):
            path = self.qd.folder / "experiment.json"
            path.write_text(json.dumps(experiment))
            experiment = path
        done = subprocess.run(
            [str(QD.with_name("chaos")), "--no-version-check", "run", str(experiment)],
            cwd=self.qd.folder, env={**self.qd.environment, **environment},
            capture_output=True, text=True, check=False, timeout=2 * PATIENCE_S,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Cluster]:
    if (why := missing()) is not None:
        not_run(why)
    qd = Qd(tmp_path_factory.mktemp("apps"))  # the path of a socket must be short
    assert pytestconfig.cache is not None
    cache = pytestconfig.cache.mkdir("images")
    try:
        with ThreadPoolExecutor(1) as meanwhile:
            archive = meanwhile.submit(build_images, IMAGES, cache)
            shape = ("--replicas", "3", "--nodes", "3", "--port-base", str(PORT_BASE), "--runtime", "cri")
            qd.ok("local", "up", *shape, "--timeout", "120", timeout_s=150)
            import_images(IMAGES, archive.result(), cluster=qd.root)
        made = Cluster(qd)
        made.kubectl("apply", *(f"--filename={REPOSITORY / 'examples' / name}.yaml" for name in EXAMPLES))
        yield made
        qd.ok("local", "down", "--destroy", "--yes")
    finally:
        qd.clean_up()
    wait_until(lambda: qd.processes() == [], PATIENCE_S)  # the last shim processes end by themselves
