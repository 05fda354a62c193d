"""``qd console`` on a real cluster for its test, and the pictures in the docs: ``make picture``."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.browser import browser
from tests.e2e.support import PATIENCE_S, QD, WEB, Qd

__all__ = ["PORT_BASE", "console"]

PORT_BASE = 26000
#: The time before and after the leader's death, so that the curves have something to show.
_BEFORE_S, _AFTER_S = 80.0, 25.0
_SIZE, _CONSOLE_SIZE = (1100, 1330), (1280, 890)
#: An autoscaler, and a Job that fails, to show in the picture how the page reports them.
_PROBLEMS = """
apiVersion: batch/v1
kind: Job
metadata: {name: mailer}
spec:
  backoffLimit: 100
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: mailer
          image: host
          command: [sh, -c, "echo cannot reach smtp.example.com; sleep 1; exit 3"]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  minReplicas: 6
  maxReplicas: 12
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 60}}}]
"""
#: Moves the slider of a report to the moment after the first fault.
_POINT = """
const said = JSON.parse(document.querySelector('#broken').dataset.said);
const slider = document.querySelector('#moment');
slider.value = said.find(([, what]) => what !== 'nothing')[0] + 0.1;
slider.dispatchEvent(new Event('input'));
"""


@contextmanager
def console(qd: Qd, *, nodes: int) -> Iterator[str]:
    """Start a cluster with six pods and links that can be cut, and its console. Yields the console's address. At the
    end, the console must exit without an error."""
    shape = ("--nodes", str(nodes), "--hosts", "links")
    qd.ok("local", "up", *shape, "--port-base", str(PORT_BASE), "--apply", str(WEB))
    program = subprocess.Popen(
        [str(QD), "console"], cwd=qd.folder, env=qd.environment, stdout=subprocess.PIPE, text=True
    )
    try:
        assert program.stdout is not None
        yield program.stdout.readline().strip()
        program.terminate()
        assert program.wait(PATIENCE_S) == 0
    finally:
        program.kill()
        program.communicate()


def _take_pictures(target: Path, folder: Path) -> None:
    qd = Qd(folder)
    try:
        with console(qd, nodes=3) as address, browser(folder / "profile", size=_SIZE) as window:
            (folder / "problems.yaml").write_text(_PROBLEMS)
            qd.ok("apply", "-f", str(folder / "problems.yaml"))
            window.resize(*_CONSOLE_SIZE)
            window.open(address)
            window.until("return document.querySelectorAll('#nodes .pods [data-state=good]').length >= 6")
            time.sleep(_BEFORE_S)
            window.click("#kill-leader")
            time.sleep(_AFTER_S)
            window.run("document.activeElement.blur()")
            (target / "console.png").write_bytes(window.picture())
            window.click("#restore")
            window.until("return document.querySelector('#done').textContent.includes('was started')")
            qd.ok("chaos", "run", "leader-kill", "--seed", "7", timeout_s=120.0)
            (report,) = (qd.root / "chaos").glob("*-leader-kill/report.html")
            window.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.clearDeviceMetricsOverride", "params": {}})
            window.open(report.as_uri())
            window.run(_POINT)
            (target / "report.png").write_bytes(window.picture())
    finally:
        qd.clean_up()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        _take_pictures(Path(sys.argv[1]), Path(made))
