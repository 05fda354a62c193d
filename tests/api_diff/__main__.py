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
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from tests.api_diff import data
from tests.api_diff.cases import Run
from tests.api_diff.comparison import Aspect
from tests.api_diff.creates import run_creates
from tests.api_diff.deletions import run_deletions
from tests.api_diff.launch import own_servers
from tests.api_diff.managers import run_managers
from tests.api_diff.misuses import run_misuses
from tests.api_diff.newer import run_newer
from tests.api_diff.patches import run_patches
from tests.api_diff.protobuf import run_protobuf
from tests.api_diff.report import with_results
from tests.api_diff.results import Results
from tests.api_diff.sampling import all_samples
from tests.api_diff.sequences import run_sequences
from tests.api_diff.servers import Pair, Server, SetUpError
from tests.api_diff.subresources import run_subresources
from tests.api_diff.updates import run_additions, run_updates

_REFERENCE: Final = "1.34"
MODES: Final = {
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
    "newer": run_newer,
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
    args = parser.parse_args()
    if len(args.kubeconfigs) not in (0, 2):
        parser.error("give two kubeconfigs or none")
    args.kinds = frozenset(filter(None, args.kinds.split(",")))
    if unknown := args.kinds - {sample.kind for sample in all_samples()}:
        parser.error(f"there are no samples of {', '.join(sorted(unknown))}")
    return args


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
        with nullcontext(Pair(*map(Server, args.kubeconfigs))) if args.kubeconfigs else own_servers(args.log) as pair:
            version = pair.servers[0].send("GET", "/version").body["gitVersion"].removeprefix("v")
            if not version.startswith(f"{_REFERENCE}."):
                _say(f"The expected differences are those of kube-apiserver {_REFERENCE}, but this one is {version}.\n")
            _run(args, pair, results)
    except (SetUpError, OSError, KeyboardInterrupt) as error:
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
