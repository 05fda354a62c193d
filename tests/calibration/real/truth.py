"""Finds out what each fault does to an application, without any code of ``chaos``.

The application runs on a plain local cluster. A kill is a SIGKILL to the processes of a container, and a rollout is
kubectl's. Meanwhile the program's own client sends requests. Half a minute later, it reads the data.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any

import psutil

from tests.calibration.real.programs import Program
from tools.debian import run_step

_WATCH_S, _START_S = 30, 180
#: The manual's limit for the downtime at a kill. A rollout may fail no request.
_DOWNTIME_S = 0.8
_PINGS = """until [ -e /tmp/stop ]; do
  if ( {} ) >/dev/null 2>&1; then date '+%s.%N ok'; else date '+%s.%N failed'; fi; sleep 0.1
done"""


class _Application:
    def __init__(self, program: Program, folder: Path) -> None:
        self._program, self.mark = program, secrets.token_hex(8)
        self._kubectl = ("kubectl", f"--kubeconfig={folder / 'kubeconfig'}")

    def kubectl(self, *words: object) -> str:
        return run_step(*self._kubectl, *words)

    def _in_client(self, script: str) -> list[str]:
        return [*self._kubectl, "exec", "deploy/client", "--", "sh", "-ec", script]

    def _passes(self, script: str) -> bool:
        return subprocess.run(self._in_client(script), capture_output=True, timeout=60, check=False).returncode == 0

    def _pods(self) -> list[Any]:
        return json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]

    def _is_ready(self) -> bool:
        conditions = [
            {one["type"]: one["status"] for one in pod["status"].get("conditions", ())} for pod in self._pods()
        ]
        return bool(conditions) and all(one.get("Ready") == "True" for one in conditions)

    def _has_data(self) -> bool:
        return all(self._passes(self._program.read or "true") for _ in range(6))  # a Service has up to three pods

    def observe(self, trial: str) -> dict[str, Any]:
        """Write the data, inject the fault, and return what happened."""
        deadline_s = time.monotonic() + _START_S
        while not (self._is_ready() and self._passes(self._program.write or "true") and self._has_data()):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"{self._program.name} does not work without faults:\n{self.kubectl('get', 'pods')}")
            time.sleep(1)
        fault, name = trial.split(":")
        loop = self._in_client("rm -f /tmp/stop; " + _PINGS.format(self._program.ping))
        with subprocess.Popen(loop, stdout=subprocess.PIPE, text=True) as pings:
            try:
                time.sleep(2)
                self._kill(name) if fault == "kill" else self._roll_out(name)
                time.sleep(_WATCH_S)
            finally:
                self._passes("touch /tmp/stop")
            answers = [(float(at), word) for at, word in map(str.split, pings.communicate()[0].splitlines())]
        runs = [[at for at, _ in same] for word, same in groupby(answers, lambda one: one[1]) if word == "failed"]
        failed, downtime_s = sum(map(len, runs)), round(max((one[-1] - one[0] for one in runs), default=0.0), 1)
        is_ready, has_data = self._is_ready(), self._has_data()
        is_available = downtime_s <= _DOWNTIME_S if fault == "kill" else not failed
        return {
            "verdict": "PASS" if is_ready and has_data and is_available else "FAIL", "requests": len(answers),
            "failed": failed, "downtime_s": downtime_s, "pods_ready": is_ready, "data_complete": has_data,
        }  # fmt: skip

    def _kill(self, name: str) -> None:
        pod = next(one["metadata"]["name"] for one in self._pods() if one["metadata"]["labels"]["name"] == name)
        victims = set()
        for process in psutil.process_iter():
            with suppress(psutil.Error):  # the process has ended
                if {("POD", pod), ("TRUTH", self.mark)} <= process.environ().items():
                    victims |= {process, *process.children(recursive=True)}
        if not victims:
            raise ProcessLookupError(f"no process of the pod {pod} was found")
        for process in victims:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def _roll_out(self, name: str) -> None:
        names = self.kubectl("get", "deployments,statefulsets", "-o", "name").split()
        workload = next(one for one in names if one.endswith(f"/{name}"))
        self.kubectl("rollout", "restart", workload)
        self.kubectl("rollout", "status", workload, "--timeout=120s")


def truth_of(program: Program, is_sound: bool, images: Path, port_base: int) -> dict[str, Any]:
    """Return the observations for each trial of a configuration. Raises BuildError or OSError."""
    work = Path(tempfile.mkdtemp())
    work.chmod(0o755)
    folder, manifests = work / "cluster", program.manifests(is_sound)
    application, qd = _Application(program, folder), (Path(sys.executable).with_name("qd"), f"--folder={folder}")
    for one in (one["spec"]["template"] for one in manifests["items"] if "template" in one["spec"]):
        one["spec"]["containers"][0]["env"].append({"name": "TRUTH", "value": application.mark})
    (work / "app.json").write_text(json.dumps(manifests))
    shutil.copytree(images, folder / "images", copy_function=os.symlink)
    try:
        run_step(*qd, "local", "up", "--replicas=1", "--nodes=1", f"--port-base={port_base}")
        application.kubectl("apply", "-f", work / "app.json")
        return {trial: application.observe(trial) for trial in program.trials}
    finally:
        run_step(*qd, "local", "down", "--destroy", "--yes")
        shutil.rmtree(work)
