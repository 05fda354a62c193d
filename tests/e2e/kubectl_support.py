"""Helpers that ``test_kubectl`` shares with other test files."""

from __future__ import annotations

import subprocess

from tests.e2e.support import PATIENCE_S, Qd


class Kubectl:
    """Runs kubectl with the kubeconfig from ``qd local up``."""

    def __init__(self, qd: Qd) -> None:
        # kubectl caches a server's API by its address, and tests use the same addresses again.
        self.environment = {**qd.environment, "KUBECONFIG": str(qd.root / "kubeconfig"), "HOME": str(qd.folder)}

    def run(self, *argv: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["kubectl", *argv],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE_S,
            check=False,
        )

    def __call__(self, *argv: str) -> str:
        done = self.run(*argv)
        assert done.returncode == 0, f"kubectl {' '.join(argv)} ended {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout.strip()
