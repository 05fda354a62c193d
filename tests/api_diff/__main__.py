# ruff: noqa: T201
"""Send the same requests to a kube-apiserver and to Quarterdeck, and report where the answers differ.

The test starts both servers itself, unless it gets two kubeconfigs. Those must belong to new, disposable clusters
without nodes, controllers and scheduler. The exit status is 0 if all differences are expected, 1 if there are others,
and 2 if the test could not run.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.api_diff import data
from tests.api_diff.cases import Run
from tests.api_diff.comparison import Aspect
from tests.api_diff.creates import run_creates
from tests.api_diff.deletions import run_deletions
from tests.api_diff.discovery import run_discovery
from tests.api_diff.launch import own_servers, reference
from tests.api_diff.managers import run_managers
from tests.api_diff.misuses import run_misuses
from tests.api_diff.patches import run_patches
from tests.api_diff.paths import run_paths
from tests.api_diff.protobuf import run_protobuf
from tests.api_diff.recording import Recorder, Replay
from tests.api_diff.report import with_results
from tests.api_diff.results import Results
from tests.api_diff.sampling import all_samples
from tests.api_diff.sequences import run_sequences
from tests.api_diff.servers import Pair, Server, SetUpError
from tests.api_diff.subresources import run_subresources
from tests.api_diff.updates import run_additions, run_updates
from tools.bench.go_programs import KUBERNETES_RELEASE

_RECORDING: Final = Path(__file__).with_name("answers.jsonl.xz")
#: The options that choose the recorded cases.
_RECORDED: Final = {"seed": 1, "cases": 400, "every": 5, "kinds": "", "samples": "", "mode": None, "again": None}
MODES: Final = {
    "discovery": run_discovery,
    "path": run_paths,
    "create": run_creates,
    "update": run_updates,
    "addition": run_additions,
    "patch": run_patches,
    "sequence": run_sequences,
    "manager": run_managers,
    "deletion": run_deletions,
    "subresource": run_subresources,
    "misuse": run_misuses,
    "protobuf": run_protobuf,
}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.api_diff", description=__doc__)
    parser.add_argument("kubeconfigs", nargs="*", type=Path, help="of a kube-apiserver, and of Quarterdeck")
    parser.add_argument("--seed", type=int, default=1, help="the same seed gives the same cases")
    parser.add_argument("--cases", type=int, default=1000, help="at most so many changes in each mode")
    parser.add_argument("--kinds", default="", help="only these kinds, separated by commas")
    parser.add_argument("--samples", default="", metavar="REGEX", help="only samples with such a name")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="only one in N samples")
    parser.add_argument("--mode", action="append", choices=MODES, help="repeatable; default: all")
    parser.add_argument("--top", type=int, default=25, help="groups of differences to print for each aspect")
    parser.add_argument("--json", type=Path, help="write all groups to this file, with the requests of an example")
    parser.add_argument("--again", type=Path, metavar="JSON", help="only the cases that differed in that run")
    parser.add_argument("--hide", action="append", choices=list(map(str, Aspect)), default=[], help="an aspect")
    parser.add_argument("--report", type=Path, metavar="PAGE", help="write the figures into this page of the manual")
    parser.add_argument("--log", type=Path, help="keep the log of Quarterdeck in this file; it explains status 500")
    recording = parser.add_mutually_exclusive_group()
    recording.add_argument("--record", action="store_true", help="run a fixed part, and save kube-apiserver's answers")
    recording.add_argument("--replay", action="store_true", help="run that part with the saved answers")
    args = parser.parse_args()
    if args.record or args.replay:
        if args.kubeconfigs or any(getattr(args, name) != parser.get_default(name) for name in _RECORDED):
            parser.error("--record and --replay choose their own servers and cases")
        vars(args).update(_RECORDED)
    if len(args.kubeconfigs) not in (0, 2):
        parser.error("give two kubeconfigs or none")
    args.kinds = frozenset(filter(None, args.kinds.split(",")))
    if unknown := args.kinds - {sample.kind for sample in all_samples()}:
        parser.error(f"there are no samples of {', '.join(sorted(unknown))}")
    return args


@contextmanager
def _pair(args: argparse.Namespace) -> Iterator[Pair]:
    if args.kubeconfigs:
        yield Pair(*map(Server, args.kubeconfigs))
    elif args.replay:
        with own_servers(None, args.log) as (ours,):
            yield Pair(Replay(_RECORDING), ours)
    else:
        with own_servers(reference(), args.log) as (theirs, ours):
            if args.record:
                yield Pair(recorder := Recorder(theirs), ours)
                recorder.save(_RECORDING)
            else:
                yield Pair(theirs, ours)


def _run(args: argparse.Namespace, pair: Pair, results: Results) -> None:
    again = None
    if args.again:
        again = {(group["kind"], title) for group in json.loads(args.again.read_text()) for title in group["cases"]}
    pair.prepare(data.fixtures())
    run = Run(pair, args.seed, args.cases, args.kinds, args.samples, args.every, again, results)
    for mode in args.mode or MODES:
        began, before = time.monotonic(), results.cases
        _say(f"{mode} ")
        MODES[mode](run)
        _say(f" {results.cases - before} cases in {time.monotonic() - began:.0f} s\n")


def _say(text: str) -> None:
    print(text, end="", file=sys.stderr, flush=True)


def main() -> int:
    args = _arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = Results(lambda: _say("."))
    try:
        with _pair(args) as pair:
            version = pair.servers[0].send("GET", "/version").body["gitVersion"].removeprefix("v")
            _say(f"comparing with kube-apiserver v{version}\n")
            if not version.startswith(f"{KUBERNETES_RELEASE}."):
                _say(f"The expected differences are those of kube-apiserver {KUBERNETES_RELEASE}.\n")
            _run(args, pair, results)
    except (SetUpError, OSError, KeyboardInterrupt) as error:
        if results.groups:
            results.print(args.top)
        _say(f"api-diff: {str(error) or 'interrupted'}\n")
        return 2
    if args.json:
        args.json.write_text(json.dumps(results.as_json(), indent=1))
    if args.report:
        args.report.write_text(with_results(args.report.read_text(), results, version))
    results.print(args.top, [aspect for aspect in Aspect if aspect not in args.hide])
    return 1 if results.groups else 0


if __name__ == "__main__":
    sys.exit(main())
