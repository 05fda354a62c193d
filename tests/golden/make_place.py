"""Lets two machines of a release back up one volume, and keeps the place. ``make`` calls this.

``place.key`` is the place's secret, and ``place-ca.crt`` the certificate authority that a restore must bring back. They
protect only this fixture.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path
from unittest.mock import patch

from tools.drill.site import DrillSite
from tools.harness.waiting import until

APPLICATION = """
apiVersion: v1
kind: Namespace
metadata: {name: default, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: golden}
spec:
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
    - name: main
      image: host
      command: [sh, -c, "echo started >> /data/starts; exec sleep 600"]
      volumeMounts: [{name: data, mountPath: /data}]
"""


async def make_place(source: Path, into: Path, port_base: int) -> None:
    variables = {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
    with tempfile.TemporaryDirectory(prefix="qd-golden-") as name, patch.dict(os.environ, variables):
        folder = Path(name)
        site = DrillSite(folder, port_base)
        try:
            await site.found("m1")
            await site.join("m2")
            (folder / "application.yaml").write_text(APPLICATION)
            await site.qd("apply", "-f", "application.yaml")
            await until("the pod has written", lambda: any(site.volumes("m2").glob("*/starts")))
            output = await site.qd("backup", "enable", "place")
            await site.qd("backup", "now")
            await site.qd("backup", "trial")
            shutil.copy(folder / "m1/pki/ca.crt", into / "place-ca.crt")
        finally:
            await site.destroy()
        for module in ("qd/cli/backup/__pycache__/enable", "recovery/__pycache__/place_archive"):
            assert list((source / "controlplane").glob(f"{module}.*")), "the release's code did not run"
        shutil.copytree(folder / "place", into / "place", ignore=shutil.ignore_patterns("locks", ".tmp-*"))
        secret = next(line for line in output.splitlines() if line.startswith("AGE-SECRET-KEY-"))
        (into / "place.key").write_text(secret + "\n")
