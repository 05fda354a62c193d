"""Probes of a user's application: its URLs, and the user's own check."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from chaos.cluster.undo import DeviationError, FaultError
from chaos.judge.urls import described_failures
from chaos.run.commands import CommandTimeoutError, run_command
from chaos.run.trial import Trial
from chaos.workload.urls import unanswered_urls

__all__ = ["check_passes", "run_check", "urls_answer"]

#: Each URL must answer this many requests in a row, so that the requests reach several pods.
_ANSWERS_IN_A_ROW: Final = 5
_ANSWER_S: Final = 2.0
_URLS_PAUSE_S, _CHECK_PAUSE_S = 0.2, 1.0


async def urls_answer(trial: Trial, within_s: float = 30.0) -> bool:
    """Wait until every URL of the target answers.

    Raises:
        DeviationError: a URL still fails at the end of the time.
        FaultError: the target has no URL.
    """
    cluster, clients = trial.cluster, trial.load.urls if trial.load is not None else None
    urls, timeout_s = (clients.urls, clients.timeout_s) if clients is not None else (cluster.target.urls, _ANSWER_S)
    if not urls:
        raise FaultError("urls_answer has no URL to request; name one with --url")
    deadline_s = trial.now_s() + within_s
    while errors := await unanswered_urls(urls, cluster.driver, timeout_s, times=_ANSWERS_IN_A_ROW):
        if trial.at_once or trial.now_s() >= deadline_s:
            said = described_failures((one.url for one in urls), errors)
            raise DeviationError(f"not within {within_s:g} s: every URL answers ({said})")
        await cluster.clock.sleep(_URLS_PAUSE_S)
    return True


async def run_check(command: str, environment: Mapping[str, str], timeout_s: float) -> str:
    """Run a shell command once. Return an empty string if it exits with 0, or otherwise a description of the failure
    with the end of its output. Raises FaultError if there is no shell."""
    try:
        result = await run_command(("/bin/sh", "-c", command), timeout_s, environment)
    except CommandTimeoutError as error:
        return str(error)
    return result.with_output(f"the command exited with {result.status}") if result.status else ""


async def check_passes(
    trial: Trial,
    command: str,
    within_s: float = 30.0,
    timeout_s: float = 60.0,
    environment: Mapping[str, str] | None = None,
    again: int = 0,
    settle_s: float = 0.0,
    watch_s: float = 0.0,
) -> bool:
    """Repeat a shell command until it exits with 0. No run starts after ``within_s``, and each run may take
    ``timeout_s``. The command must then pass ``again`` more times, because each run may reach another pod.

    With ``settle_s``, all this is done again after that time, and only the second result counts. A restarted primary
    may erase its replicas seconds later, and a new replica may get its data seconds later. With ``watch_s``, a check
    that has passed must pass again after this further time.

    Raises:
        DeviationError: the last run failed.
    """
    added = {str(name): str(value) for name, value in (environment or {}).items()}

    async def failure() -> str:
        deadline_s = trial.now_s() + within_s
        while why := await run_check(command, trial.cluster.driver.environment() | added, timeout_s):
            if trial.at_once or trial.now_s() + _CHECK_PAUSE_S > deadline_s:
                return f"failed: {why}"
            await trial.cluster.clock.sleep(_CHECK_PAUSE_S)
        for _ in range(again):
            if why := await run_check(command, trial.cluster.driver.environment() | added, timeout_s):
                return f"passed and then failed, as if the pods had different data: {why}"
        return ""

    first = await failure()
    last, waited_s = first, 0.0
    for pause_s, forgives in () if trial.at_once else ((settle_s, True), (watch_s, False)):
        if pause_s and (forgives or not last):
            trial.cluster.say(f"the check {'fails' if last else 'passes'}; it runs again in {pause_s:.0f} s")
            await trial.cluster.clock.sleep(pause_s)
            last, waited_s = await failure(), waited_s + pause_s
    if last:
        raise DeviationError(f"the check {f'passed at first, but {waited_s:.0f} s later it ' * (not first)}{last}")
    if first:
        trial.mark("check-passed-late")
    return True
