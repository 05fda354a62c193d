"""Asks a probe of any provider, and checks its answer. The user's commands and functions run in child processes, so
they cannot block the load."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from chaos.cluster.undo import JSON, DeviationError, ImpossibleError
from chaos.experiment.file import Activity
from chaos.experiment.providers import HttpCall, ProcessCall, PythonCall
from chaos.experiment.tolerance import within
from chaos.run.commands import OUTPUT_BYTES_MAX, CommandOutcome, run_command
from chaos.run.http_provider import send
from chaos.run.probes import COUNT_PODS, PROBES, require_api
from chaos.run.trial import Trial

__all__ = ["abridged", "ask", "described", "is_tolerated"]

_CHILD: Final = Path(__file__).with_name("python_child.py")
_KEPT_CHARACTERS, _SHOWN_CHARACTERS = 4000, 200


async def ask(trial: Trial, activity: Activity) -> Any:
    """Run one of our probes or an activity of the user, and return its answer.

    Raises:
        DeviationError: a request got no answer, a command did not end in time, or a function raised an exception.
        FaultError: a command cannot be started.
        ImpossibleError: a function does not exist, or does not take its arguments.
    """
    call = activity.call
    if call is None:
        if activity.is_safeguard and activity.func in COUNT_PODS:
            await require_api(trial)
        return await PROBES[activity.func].ask(trial, **activity.arguments)
    if isinstance(call, PythonCall):
        return await _call_function(trial, call)
    if isinstance(call, HttpCall):
        answer = await send(trial, call)
        is_bad = answer["status"] >= 400
    else:
        answer = await _run(trial, call)
        is_bad = answer["status"] != 0
    if is_bad and activity.tolerance is None:
        trial.cluster.say(f"warning: {activity.name}: {described(answer)}; add a tolerance to make this a failure")
    return answer


async def is_tolerated(trial: Trial, activity: Activity, answer: Any) -> bool:
    """Report whether an answer is within the activity's tolerance. A tolerance of the type ``probe`` gets the answer as
    its argument ``value``. Its function must return a true value, and its command must exit with 0. Raises like
    :func:`ask`."""
    call = activity.tolerance_call
    if isinstance(call, PythonCall):
        return bool(await _call_function(trial, replace(call, arguments={**call.arguments, "value": answer})))
    if isinstance(call, ProcessCall):
        return bool((await _run(trial, replace(call, words=(*call.words, "value", str(answer)))))["status"] == 0)
    return within(answer, activity.tolerance)


def abridged(answer: Any) -> Any:
    """Return an answer for the journal, with at most 4,000 characters of each field. Of a command's output the end is
    kept, and of other values the beginning. Cookies are hidden."""

    def cut(name: str, value: Any) -> Any:
        if name == "headers" and isinstance(value, dict):
            value = {key: "…" if key.lower() == "set-cookie" else text for key, text in value.items()}
        if len(text := str(value)) <= _KEPT_CHARACTERS:
            return value
        return f"…{text[-_KEPT_CHARACTERS:]}" if name in ("stdout", "stderr") else f"{text[:_KEPT_CHARACTERS]}…"

    if isinstance(answer, dict) and "status" in answer:
        return {name: cut(name, value) for name, value in answer.items()}
    return cut("", answer)


def described(answer: Any) -> str:
    """Describe an answer on one line. Headers are left out, because they may have cookies."""
    if isinstance(answer, dict) and answer.keys() == {"status", "stdout", "stderr"}:
        return CommandOutcome(**answer).with_output(f"exit status {answer['status']}")
    if isinstance(answer, dict) and answer.keys() == {"status", "headers", "body"}:
        return f"status {answer['status']} with {repr(answer['body'])[:_SHOWN_CHARACTERS]}"
    return repr(answer)


async def _run(trial: Trial, call: ProcessCall) -> dict[str, JSON]:
    result = await run_command(call.words, call.timeout_s, trial.cluster.driver.environment())
    return {"status": result.status, "stdout": result.stdout, "stderr": result.stderr}


async def _call_function(trial: Trial, call: PythonCall) -> JSON:
    with TemporaryDirectory(prefix="qd-probe-") as folder:
        request, result = Path(folder, "request.json"), Path(folder, "result.json")
        fields = {name: getattr(call, name) for name in ("folder", "module", "func", "arguments", "offered")}
        request.write_text(json.dumps(fields, default=str))
        # -P keeps the modules beside the child out of the search path, and -B writes no cache beside the user's files.
        words = (sys.executable, "-PB", str(_CHILD), str(request), str(result))
        ended = await run_command(words, call.timeout_s, trial.cluster.driver.environment())
        if ended.status or not result.exists():
            last = ended.stderr.strip().rpartition("\n")[2][:_KEPT_CHARACTERS]
            if ended.status == os.EX_CONFIG:
                raise ImpossibleError(f"{call.module}.{call.func} cannot be called: {last}")
            raise DeviationError(
                f"{call.module}.{call.func} failed: {last or f'its process exited with {ended.status}'}"
            )
        if result.stat().st_size > OUTPUT_BYTES_MAX:
            raise DeviationError(f"{call.module}.{call.func} returned more than {OUTPUT_BYTES_MAX:,} bytes")
        return json.loads(result.read_text())
