"""``qd verify``: judges a recorded history, of this or another system, from the file alone.

Exit codes: 0 all invariants held, 1 an invariant was violated, 2 the file is not a history, 4 there were too few
operations for a verdict.
"""

from __future__ import annotations

import io
import json
import re
import signal
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
import rich.progress

from chaos.history import History, load
from chaos.judge.checks import Lineage, check_all
from chaos.judge.checks.log import KeyLog
from chaos.judge.checks.registers import check_registers
from chaos.judge.checks.search import check_by_search
from chaos.judge.findings import Finding, Verdict, worst
from chaos.judge.limits import check_history
from chaos.judge.plain_history import parse
from chaos.judge.verdict import judge_history
from chaos.report import as_dict, render, render_repeats
from chaos.report.text import findings_as_dicts, line
from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import CommandError, coroutine, err
from controlplane.qd.cli_common.example_files import ExampleFile
from controlplane.qd.cli_common.options import output_option

__all__ = ["EXIT_CODES", "ended_by_ctrl_c", "judge_plain", "judging", "no_verdict_on_error", "reading", "verify"]

EXIT_CODES: Final = {Verdict.PASS: 0, Verdict.FAIL: 1, Verdict.INCONCLUSIVE: 4}
_STEPS: Final = 2_000_000
#: Files and histories up to these sizes are read and judged within a second.
_QUICK_BYTES: Final = 5_000_000
_QUICK_OPERATIONS: Final = 5_000


@contextmanager
def no_verdict_on_error() -> Iterator[None]:
    """Give an error of a command the exit code of INCONCLUSIVE instead of 1, which is reserved for FAIL."""
    try:
        yield
    except CommandError as error:
        if error.exit_code != EXIT_CODES[Verdict.FAIL]:
            raise
        raise CommandError(error.message, EXIT_CODES[Verdict.INCONCLUSIVE]) from error
    except click.ClickException, click.Abort, click.exceptions.Exit:
        raise
    except Exception as error:
        traceback.print_exception(error)
        raise CommandError("error: no verdict, because of the error above", EXIT_CODES[Verdict.INCONCLUSIVE]) from error


@click.command()
@click.argument("history", type=ExampleFile(exists=True, dir_okay=False, path_type=Path, allow_dash=True))
@output_option
@click.option(
    "--steps",
    default=_STEPS,
    show_default=True,
    type=click.IntRange(min=1),
    help="Limit of the search, in steps of some microseconds. If it is reached, there is no verdict.",
)
@click.pass_context
@no_verdict_on_error()
@coroutine
async def verify(context: click.Context, history: Path, output: str, steps: int) -> None:
    """Check a recorded history; - is standard input.

    The history of a chaos run is checked with the budgets of that run. Any other file must have one operation on each
    line, such as those in examples/histories (`qd examples` writes them):

    \b
    {"op":"put","key":"k","value":"v","call":0.1,"return":0.2,"outcome":"ok"}
    op            put, get, delete or cas
    call, return  times of request and answer, in seconds of one clock; without an answer, no return
    outcome       ok, unknown, or fail: the operation certainly had no effect
    value         the value that was written or read; null: the key did not exist
    expected, swapped  only for cas: the value it compared with, and whether it wrote
    process, revision, mod_revision, version, found, stale_ok  are optional

    If every answer has the store's revision, the check uses the revisions, and a search without them confirms the
    result. Otherwise, only the search is used.

    The whole file is loaded into memory, which takes about five times its size.
    """
    with ended_by_ctrl_c():
        verdict, text = _judged(history, output, steps)
    click.echo(text)
    context.exit(EXIT_CODES[verdict])


def _judged(path: Path, output: str, steps: int) -> tuple[Verdict, str]:
    with reading(path) as lines:
        ours = _is_ours(path)
        found = load(path, lines) if ours else parse(str(path), lines)
    with judging(len(found.ops)):
        if ours and any(mark.name == "begin" for mark in found.marks):
            report = judge_history(found)
            text = json.dumps(as_dict(report, found), indent=2) if output == "json" else render(report, found)
            if output == "table" and any(trial.n > 1 for trial in report.trials):
                text += f"\n\n{render_repeats(report.trials)}"
            return report.verdict, text
        if ours:
            check_history(found)
            findings = check_all(found)
        else:
            findings = judge_plain(found, steps_max=steps)
        verdict = worst(finding.verdict for finding in findings)
        return verdict, _text(findings, len(found.ops), verdict, output)


def judge_plain(history: History, *, steps_max: int = _STEPS) -> list[Finding]:
    """Judge another system's history. If every answer has a revision, check by revisions and by search; otherwise only
    by search."""
    answered = [op for op in history.ops if op.outcome == "ok"]
    with_revision = sum(1 for op in answered if op.revision)
    if answered and with_revision == len(answered):
        log = KeyLog(history, Lineage())
        return [*check_registers(log), *check_by_search(history, steps_max=steps_max)]
    return check_by_search(history, whole=True, steps_max=steps_max)


def _is_ours(path: Path) -> bool:
    if str(path) == "-":
        return False
    with path.open(encoding="utf-8-sig", errors="replace", newline="\n") as file:
        first = file.readline(65_536)
    return re.match(r'\s*\{\s*"t"\s*:\s*"header"', first) is not None


@contextmanager
def ended_by_ctrl_c() -> Iterator[None]:
    """Let Ctrl-C interrupt long computations such as judging. Otherwise a coroutine would be cancelled only at its next
    await, which is after the whole computation."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


@contextmanager
def judging(operations: int) -> Iterator[None]:
    """Show a spinner with the elapsed time on a terminal, if there are many operations to judge."""
    what = f"judging {operations:,} operations"
    hidden = not err.is_terminal or operations < _QUICK_OPERATIONS
    columns = (rich.progress.SpinnerColumn(), what, rich.progress.TimeElapsedColumn())
    with rich.progress.Progress(*columns, console=err, transient=True, disable=hidden) as shown:
        shown.add_task(what, total=None)
        yield


@contextmanager
def reading(path: Path) -> Iterator[Iterable[str]]:
    """Return the lines of a file or of standard input. On a terminal, show the progress of reading a large file. Raises
    ConfigError."""
    # JSON texts may contain other characters that Python treats as line ends
    form: Any = {"encoding": "utf-8-sig", "newline": "\n"}
    try:
        if str(path) == "-":
            yield io.TextIOWrapper(sys.stdin.buffer, **form)
            return
        hidden = not err.is_terminal or path.stat().st_size < _QUICK_BYTES
        with rich.progress.open(
            path, "rt", **form, description="reading", console=err, disable=hidden, transient=True
        ) as file:
            yield file
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error


def _text(findings: Sequence[Finding], operations: int, verdict: Verdict, output: str) -> str:
    if output == "json":
        said = {"verdict": verdict.value, "operations": operations, "findings": findings_as_dicts(findings)}
        return json.dumps(said, indent=2)
    return "\n".join([*map(line, findings), f"\n{operations} operations\nverdict: {verdict.value}"])
