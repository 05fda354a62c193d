"""A local cluster runs ``image: host`` at once, and enforces ``baseline`` once somebody else has access."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from tests.e2e.support import WEB, cluster_up, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

COMMAND = "kubectl label namespace default pod-security.kubernetes.io/enforce=privileged"
JOB = str(WEB.with_name("job.yaml"))


def test_issuing_a_user_enforces_baseline_and_prints_the_label_command(tmp_path: Path) -> None:
    with cluster_up(tmp_path, "--replicas", "1", "--nodes", "1", "--port-base", "29500", "--apply", str(WEB)) as qd:
        said = qd.ok("certs", "issue", "user", "alice", "--role", "edit", "-n", "default").stderr
        assert "deployment default/web will get no new pods" in said
        assert COMMAND in said
        assert "CA's key" not in said

        assert COMMAND in qd.ok("apply", "-f", JOB).stderr
        wait_until(lambda: COMMAND in "".join(str(one) for one in qd.status()["problems"]), 60)

        qd.ok("apply", "-f", "examples/privileged/default.yaml")
        wait_until(lambda: "squares" in qd.ok("get", "pods").stdout, 60)

        # The kubeconfig has the namespace of the role, also if the command leaves out the namespace or the role.
        for number, options in enumerate((("--role", "edit", "-n", "kube-public"), ("--role", "view"), ())):
            kubeconfig = tmp_path / f"bob-{number}.yaml"
            qd.ok("certs", "issue", "user", "bob", *options, "--kubeconfig", str(kubeconfig))
            contexts = yaml.safe_load(kubeconfig.read_text())["contexts"]
            assert {one["context"].get("namespace") for one in contexts} == {"kube-public"}
