"""Run `qd chaos app` on real programs, and count its wrong verdicts. It needs root, apt and kubectl."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.calibration.command import has_cluster, run_app
from tests.calibration.real.programs import CASES
from tests.calibration.real.truth import truth_of
from tools.debian import BuildError

_CACHE = Path(sys.prefix, "calibration", "real")
_TRUTH = Path(__file__).with_name("truth.json")
_RIGHT = "right"
_PORT_BASE = 17_024


def score(truth: str, verdict: str) -> str:
    """Classify the verdict of a trial. It is empty if the trial was not played."""
    return _RIGHT if verdict == truth else f"false {verdict}" if verdict in ("PASS", "FAIL") else "no verdict"


def renew_truth(names: Sequence[str], jobs: int) -> None:
    """Observe the cases without the judge, and write the findings down."""

    def observed(name: str) -> dict[str, object]:
        program, is_sound = CASES[name]
        found = truth_of(program, is_sound, program.image_folder(_CACHE), _PORT_BASE + 250 * list(CASES).index(name))
        print(name, json.dumps(found), flush=True)
        return found

    truth = json.loads(_TRUTH.read_text()) if _TRUTH.exists() else {}
    with ThreadPoolExecutor(jobs) as pool:
        for name, found in zip(names, pool.map(observed, names), strict=True):
            truth[name] = found
            _TRUTH.write_text(json.dumps({one: truth[one] for one in CASES if one in truth}, indent=1) + "\n")


async def judge(pending: Iterator[str], kept: Path, scores: Counter[str]) -> None:
    """Play cases, and count the scores of their trials. Runs with a wrong verdict leave their reports in ``kept``."""
    for name in pending:
        (program, is_sound), truth = CASES[name], json.loads(_TRUTH.read_text())[name]
        options = [f"--images={program.image_folder(_CACHE)}", f"--url={program.url}", f"--check={program.check()}"]
        work = Path(tempfile.mkdtemp())
        os.chmod(work, 0o755)
        (work / "app.json").write_text(json.dumps(program.manifests(is_sound)))
        try:
            await run_app(Path(sys.executable).with_name("qd"), work, *options, *(f"--only={one}" for one in truth))
            trials = json.loads((work / "result.json").read_text() or "{}").get("app", {}).get("trials", ())
            played = {f"{one['fault']}:{one['subject'].rpartition('/')[2]}": one for one in trials}
            for trial, expected in truth.items():
                found = played.get(trial, {"verdict": "", "causes": ()})
                scores[result := score(expected["verdict"], found["verdict"])] += 1
                print(f"{name}, {trial}: {found['verdict']}, {result}", *(c["id"] for c in found["causes"]), flush=True)
                if result != _RIGHT:
                    shutil.copytree(work, kept / name, dirs_exist_ok=True)
        finally:
            if not has_cluster(work):  # a cluster that could not be removed may still have mounts
                shutil.rmtree(work)


async def calibrate(names: Sequence[str], jobs: int) -> bool:
    """Return whether all verdicts were right."""
    kept, scores, pending = Path("reports", "calibration", f"real-{int(time.time())}"), Counter[str](), iter(names)
    print(f"the reports of wrong runs will be in {kept}", flush=True)
    async with asyncio.TaskGroup() as group:
        for _ in range(jobs):
            group.create_task(judge(pending, kept, scores))
    print(f"{scores.total()} trials in {len(names)} runs: {', '.join(f'{n} {word}' for word, n in scores.items())}")
    return set(scores) == {_RIGHT}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.calibration.real", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"some of {', '.join(CASES)}; default: all")
    parser.add_argument("--jobs", type=int, choices=range(1, 11), default=2, metavar="N", help="simultaneous runs")
    parser.add_argument(
        "--truth", action="store_true", help="observe the cases without the judge, and renew truth.json"
    )
    given = parser.parse_args()
    if unknown := set(given.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; the cases are {', '.join(CASES)}")
    if os.geteuid() != 0:
        parser.error("the images and the test machines need root")
    names = given.cases or list(CASES)
    for name in names:
        CASES[name][0].image_folder(_CACHE)
    if given.truth:
        renew_truth(names, given.jobs)
        return 0
    return 0 if asyncio.run(calibrate(names, given.jobs)) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each run would compile the product seven times
    try:
        sys.exit(main())
    except BuildError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
