"""Run `qd chaos app` on applications whose truth is known, and count its wrong verdicts. It needs root, apt and Go."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from chaos.releases import newest, qd_script, source_of
from controlplane.base.errors import ConfigError
from tests.calibration.cases import Case, case_of, manifests_of
from tests.calibration.command import has_cluster, run_app
from tests.calibration.images import image_folder
from tests.calibration.scores import NAMED, PASSED, UNSUPPORTED, score, summary
from tools.debian import BuildError, add_files, run_step

_CACHE = Path(sys.prefix, "calibration")
_EXIT_CODES = {"PASS": 0, "FAIL": 1, "INCONCLUSIVE": 4}
#: The loop also ends if this program is killed.
_BUSY_LOOP = f"import os\nwhile os.getppid() == {os.getpid()}: sum(range(100_000))"


def seeds_of(text: str) -> list[int]:
    """Parse a list such as ``7,10-20``. A range excludes its end."""
    ranges = (part.partition("-") for part in text.split(","))
    return sorted({seed for first, _, end in ranges for seed in range(int(first), int(end or int(first) + 1))})


def command_of(release: str | None) -> Path:
    """Return the program ``qd``. A release gets an environment with our libraries, so that its nodes run it too."""
    if release is None:
        return Path(sys.executable).with_name("qd")
    home, libraries = _CACHE / release, Path(sysconfig.get_path("purelib"))
    venv.create(home, symlinks=True)
    source = source_of(release, home / "source")
    files = {
        f"{libraries.relative_to(sys.prefix)}/release.pth": f"{source}\n{libraries}\n",
        "bin/qd": qd_script(home.absolute() / "bin" / "python", source),
    }
    add_files(home, files, {})
    return home / "bin" / "qd"


class Calibration:
    """Plays cases, and appends a line for each to ``results.jsonl`` in a folder. Wrong runs leave their reports."""

    def __init__(self, qd: Path, folder: Path) -> None:
        self._qd, self._folder, self._results = qd, folder, folder / "results.jsonl"
        self._has_dependencies = "--dependencies" in run_step(qd, "chaos", "app", "--help")
        folder.mkdir(parents=True, exist_ok=True)
        self._results.touch()

    def scores(self) -> dict[int, str]:
        """Return the score of each seed that has been played."""
        return {one["seed"]: one["score"] for one in map(json.loads, self._results.read_text().splitlines())}

    async def play(self, cases: Sequence[Case], jobs: int, loops: int) -> None:
        """Play the cases beside busy loops."""
        pending = iter(cases)
        with ExitStack() as stack:
            for _ in range(loops if cases else 0):
                loop = subprocess.Popen([sys.executable, "-c", _BUSY_LOOP], start_new_session=True)  # noqa: ASYNC220
                stack.callback(stack.enter_context(loop).kill)
            async with asyncio.TaskGroup() as group:
                for _ in range(jobs):
                    group.create_task(self._work(pending, loops))

    async def _work(self, pending: Iterator[Case], loops: int) -> None:
        for case in pending:
            began_s, result, causes = time.monotonic(), UNSUPPORTED, []
            if case.fault != "dependency" or self._has_dependencies:
                result, causes = await self._judge(case)
            seconds = round(time.monotonic() - began_s)
            seen = {"score": result, "causes": causes, "seconds": seconds, "loops": loops, "load": os.getloadavg()[0]}
            with self._results.open("a") as file:
                print(json.dumps(asdict(case) | seen), file=file)
            what = f"{case.server} {'with' if case.is_planted else 'without'} {case.defect}, {case.fault}"
            print(f"{case.seed}: {what}{' on machines' * case.on_machines}, {seconds} s: {result}", *causes, flush=True)

    async def _judge(self, case: Case) -> tuple[str, list[str]]:
        kept, work = self._folder / str(case.seed), Path(tempfile.mkdtemp())
        os.chmod(work, 0o755)
        (work / "app.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests_of(case)}))
        try:
            code = await run_app(self._qd, work, f"--images={image_folder(case.server, _CACHE)}", *case.options())
            report = json.loads((work / "result.json").read_text() or "{}")
            verdict = report["verdict"] if _EXIT_CODES.get(report.get("verdict")) == code else ""
            causes = [one["id"] for trial in report.get("app", {}).get("trials", ()) for one in trial["causes"]]
            if (result := score(case, verdict, causes)) not in (PASSED, NAMED):
                shutil.copytree(work, kept, dirs_exist_ok=True)
            return result, causes
        finally:
            if not has_cluster(work):  # a cluster that could not be removed may still have mounts
                shutil.rmtree(work)


def main() -> int:
    fresh = 10**6 + secrets.randbelow(10**9)
    parser = argparse.ArgumentParser(prog="python -m tests.calibration", description=__doc__)
    parser.add_argument("seeds", nargs="?", default=f"{fresh}-{fresh + 100}", help="as 7,10-20; default: 100 fresh")
    parser.add_argument("--jobs", type=int, choices=range(1, 17), default=3, metavar="N", help="simultaneous runs")
    parser.add_argument("--loops", type=int, default=2, help="busy loops beside the odd seeds")
    parser.add_argument("--release", choices=[newest()], help="measure this release")
    parser.add_argument("--into", type=Path, help="resume this folder; default: reports/calibration/COMMIT")
    given = parser.parse_args()
    try:
        cases = [case_of(seed) for seed in seeds_of(given.seeds)]
    except ValueError:
        parser.error(f"the seeds are {given.seeds}; write them like 7,10-20")
    if os.geteuid() != 0:
        parser.error("the images and the test machines need root")
    name = given.release or run_step("git", "describe", "--always", f"--dirty=-{int(time.time())}").strip()
    folder = given.into or Path("reports", "calibration", name)
    print(f"seeds {given.seeds}; the results and the reports of wrong runs are in {folder}", flush=True)
    calibration = Calibration(command_of(given.release), folder)
    pending = [case for case in cases if case.seed not in calibration.scores()]
    for server in sorted({case.server for case in pending}):
        image_folder(server, _CACHE)
    for loops in sorted({0, given.loops}):
        asyncio.run(calibration.play([one for one in pending if given.loops * one.is_busy == loops], given.jobs, loops))
    text, is_within = summary((case, calibration.scores()[case.seed]) for case in cases)
    print(text + "\nthe busy runs had no busy loops" * (not given.loops))
    return 0 if is_within else 1


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each run would compile the product seven times
    try:
        sys.exit(main())
    except (BuildError, ConfigError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
