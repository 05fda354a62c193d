"""The user's own requests, commands and Python functions, read from an experiment and run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.cluster.local import LocalDriver
from chaos.cluster.target import Target, TargetUrl
from chaos.cluster.undo import DeviationError, ImpossibleError
from chaos.experiment.file import Activity, parse
from chaos.experiment.tolerance import within
from chaos.run.actions import catalogue
from chaos.run.app_probes import check_passes, urls_answer
from chaos.run.commands import OUTPUT_BYTES_MAX, CommandTimeoutError, run_command
from chaos.run.providers import abridged, ask, is_tolerated
from chaos.run.trial import Trial
from controlplane.base.errors import ConfigError
from tests.unit.chaos.fakes import JumpingClock

HTTP = {"type": "http", "url": "http://shop.example/"}
PROCESS = {"type": "process", "path": "true"}
PYTHON = {"type": "python", "module": "mine", "func": "count"}
CHECK = {"type": "python", "module": "chaos.ctk.probes", "func": "check_passes", "arguments": {"command": "true"}}
COUNT = {"type": "python", "module": "chaos.ctk.probes", "func": "pods_ready_now"}


def probe(provider: Any, tolerance: Any = None, *, folder: Path = Path(), allow: bool = True, **top: Any) -> Activity:
    method = [{"type": "probe", "name": "mine", "provider": provider, "tolerance": tolerance}]
    raw = {"title": "t", "description": "d", "method": method, **top}
    return parse(raw, "mine", str(folder / "mine.yaml"), catalogue(), allow_commands=allow).method[0]


@pytest.fixture
def trial(tmp_path: Path) -> Trial:
    (tmp_path / "kubeconfig").touch()
    cluster = SimpleNamespace(driver=LocalDriver(Mock(root=tmp_path)), clock=JumpingClock(), say=print)
    return Trial(cast(Any, cluster), cast(Any, None), "mine", 1, cast(Any, None), 1, "test")


@pytest.fixture
async def received(trial: Trial) -> AsyncIterator[list[str]]:
    """Serve ``shop.example``, and return the paths of its requests."""
    paths: list[str] = []

    async def handle(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        if request.path == "/drop" and request.transport is not None:
            request.transport.close()
        if request.path == "/old":
            raise web.HTTPFound("/new")
        if request.path == "/large":
            return web.Response(body=bytes(OUTPUT_BYTES_MAX + 1))
        if request.path == "/count":
            return web.Response(body=b'{"count": 3}', content_type="application/json")
        said = f"{request.method} {request.host}{request.path_qs} {request.headers.get('Token')} {await request.text()}"
        return web.Response(text=said, status=503 if request.path == "/down" else 200)

    async with RawTestServer(handle) as server:
        trial.resolved["shop.example", 80] = TargetUrl("http://shop.example/", ("127.0.0.1", server.port or 0))
        yield paths


@pytest.mark.parametrize(
    ("provider", "tolerance"), [(PROCESS, 0), (PYTHON, 0), (CHECK, True), (HTTP, {"type": "probe", "provider": PYTHON})]
)
def test_commands_and_python_code_need_the_flag(provider: Any, tolerance: Any) -> None:
    assert probe(provider, tolerance).runs_commands
    with pytest.raises(ConfigError, match="add --allow-commands"):
        probe(provider, tolerance, allow=False)


@pytest.mark.parametrize(
    ("provider", "tolerance", "message"),
    [
        (HTTP | {"url": "http://me:secret@shop/"}, 200, "url: the URL of shop has a user name or a password"),
        (HTTP | {"url": "http://${host}/"}, 200, r"url: \$\{host\}: not defined in configuration"),
        (HTTP | {"header": {}}, 200, "did you mean 'headers'"),
        (HTTP | {"headers": {"A": "secret\r\nB: c"}}, 200, "headers: 'A': its name or its value"),
        (HTTP | {"timeout": [1, "x"]}, 200, "timeout: 'x': must be a number"),
        (HTTP, {"type": "regex", "pattern": "("}, "tolerance.pattern"),
        (HTTP, {"type": "range", "range": [1]}, "must be a list of two numbers"),
        (HTTP, {"type": "jsonpath", "path": "$..a"}, "use fields, indexes"),
        (PROCESS | {"path": "./missing"}, 0, "no executable file"),
        (CHECK | {"arguments": {}}, True, "command: is missing"),
        (PROCESS, {"type": "regex", "pattern": "0", "target": "stdOut"}, "'stdOut'; did you mean 'stdout'"),
        (HTTP, {"type": "range", "range": [1, 2], "target": "stdout"}, "lacks the target 'stdout'"),
        (HTTP, {"type": "range", "range": [200, 299]}, "needs one of the targets status, headers, body"),
        (HTTP, {"type": "range", "range": [299, 200], "target": "status"}, "must be the smaller one"),
        (HTTP, {"type": "jsonpath", "path": "$.errors", "count": 0}, "needs one of the targets"),
        (HTTP, {"type": "regex", "pattern": "ok|", "target": "body"}, "matches every text"),
        (HTTP, {"type": "regex", "pattern": "[^x]*", "target": "body"}, "matches every text"),
        (HTTP, {"type": "regex", "pattern": "${word}", "target": "body"}, "not defined in configuration"),
        *((HTTP, tolerance, "must be a status") for tolerance in ("200", True, [], ["200"], 0, [200, 2040])),
        (HTTP | {"method": "50%"}, 200, "is not an HTTP method"),
        (CHECK, "true", "must be true or false"),
        (CHECK, {"type": "regex", "pattern": "T", "target": "stdout"}, "has no fields"),
        *((COUNT, tolerance, "must be a number") for tolerance in ("50%", True, [5, 1], [], float("nan"))),
    ],
)
def test_invalid_activities_are_refused_when_they_are_read(provider: Any, tolerance: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as raised:
        probe(provider, tolerance)
    assert "secret" not in str(raised.value)


def test_the_recorded_copy_of_an_experiment_has_no_values_of_secrets() -> None:
    """Regression: experiment.json and the journal had the secrets that were written in the file."""
    secrets = {"shop": {"token": "hunter2", "key": {"type": "env", "key": "UNSET_KEY", "default": "hunter3"}}}
    method = [{"type": "probe", "name": "mine", "provider": HTTP | {"headers": {"Token": "${token} ${key}"}}}]
    raw = {"title": "t", "description": "d", "method": method, "secrets": secrets}
    experiment = parse(raw, "mine", "mine.yaml", catalogue())
    assert "hunter" not in str(experiment.raw)
    assert experiment.raw["secrets"]["shop"]["key"]["key"] == "UNSET_KEY"
    assert cast(Any, experiment.method[0].call).headers == {"Token": "hunter2 hunter3"}


def test_the_journal_gets_no_cookies() -> None:
    answer = {"status": 200, "headers": {"set-cookie": "session=hunter2", "Server": "shop"}, "body": ""}
    assert abridged(answer)["headers"] == {"set-cookie": "…", "Server": "shop"}


@pytest.mark.parametrize(
    ("tolerance", "met"),
    [
        (204, True),
        (200, False),
        ([200, 204], True),
        ([200, 299], False),
        ({"type": "range", "target": "status", "range": [200, 299]}, True),
        ({"type": "range", "target": "body", "range": [200, 299]}, False),
        ({"type": "regex", "target": "body", "pattern": '"id": 2'}, True),
        ({"type": "jsonpath", "target": "body", "path": "$.orders[*].id", "expect": [1, 2]}, True),
        ({"type": "jsonpath", "target": "body", "path": '$["orders"][?(@.state = "paid")].id', "expect": 2}, True),
        ({"type": "jsonpath", "target": "body", "path": "$.orders[*]", "count": 3}, False),
        ({"type": "jsonpath", "target": "body", "path": "$.missing"}, False),
        ({"type": "jsonpath", "target": "body", "path": "$.missing", "count": 0}, True),
        ({"type": "jsonpath", "target": "body", "path": '$.orders[?(@.state = "lost")].id', "count": 0}, True),
        ({"type": "jsonpath", "target": "body", "path": '$.ordres[?(@.state = "lost")].id', "count": 0}, False),
        ({"type": "jsonpath", "target": "body", "path": "$.ordres[*]", "expect": []}, False),
        ({"type": "jsonpath", "target": "body", "path": "$.orders.state", "count": 0}, False),
        ({"type": "jsonpath", "target": "body", "path": "$.orders[*].error", "count": 0}, True),
        ({"type": "jsonpath", "target": "body", "path": '$.orders[?(@.id = "1")].state', "count": 0}, True),
        ({"type": "jsonpath", "target": "body", "path": "$.orders[2]", "count": 0}, True),
        ({"type": "jsonpath", "target": "status", "path": "$.errors", "count": 0}, False),
    ],
)
def test_tolerances_of_an_http_answer(tolerance: Any, met: bool) -> None:
    body = '{"orders": [{"id": 1}, {"id": 2, "state": "paid"}]}'
    assert within({"status": 204, "headers": {}, "body": body}, tolerance) is met


@pytest.mark.parametrize("nothing", [{"count": 0}, {"expect": []}])
@pytest.mark.parametrize(
    ("path", "message"),
    [
        ('$.orders[?(@.status = "lost")]', "no item of the answer has the field @.status"),
        ('$.orders[?(@.state = "late")].eror', "did you mean 'error'"),
        ("$.orders[*]['Error']", "did you mean 'error'"),
        ("$.order", "did you mean 'orders'"),
    ],
)
def test_a_misspelt_path_that_should_find_nothing_gives_no_verdict(path: str, message: str, nothing: Any) -> None:
    tolerance = {"type": "jsonpath", "path": path, **nothing}
    with pytest.raises(ImpossibleError, match=message):
        within({"orders": [{"id": 1}, {"id": 2, "state": "lost", "error": "full"}]}, tolerance)


@pytest.mark.usefixtures("received")
@pytest.mark.parametrize(
    ("fields", "body"),
    [
        ({"url": "http://shop.example/?a=1", "arguments": {"n": "${n}"}}, "GET shop.example/?a=1&n=2 None "),
        ({"arguments": {"q": "a+b c"}}, "GET shop.example/?q=a%2Bb+c None "),
        ({"headers": {"Token": "Bearer ${token}"}}, "GET shop.example/ Bearer abc "),
        ({"method": "post", "arguments": {"n": [1, 2]}}, "POST shop.example/ None n=1&n=2"),
        (
            {"method": "PUT", "arguments": {"n": "${n}"}, "headers": {"Content-Type": "application/json"}},
            'PUT shop.example/ None {"n": 2}',
        ),
        ({"url": "http://shop.example/old"}, "GET shop.example/new None "),
        ({"url": "http://shop.example/down"}, "GET shop.example/down None "),
        ({"url": "http://shop.example/count"}, {"count": 3}),
    ],
)
async def test_http_requests_are_sent_as_chaos_toolkit_sends_them(
    trial: Trial, fields: Any, body: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "abc")
    secrets = {"shop": {"token": {"type": "env", "key": "TOKEN"}}}
    answer = await ask(trial, probe(HTTP | fields, allow=False, configuration={"n": 2}, secrets=secrets))
    assert answer["body"] == body


@pytest.mark.quick
@pytest.mark.parametrize(("method", "retries", "sent"), [("GET", 0, 1), ("GET", 2, 3), ("POST", 2, 1)])
async def test_only_idempotent_requests_are_retried_after_they_were_sent(
    trial: Trial, received: list[str], method: str, retries: int, sent: int
) -> None:
    fields = {"url": "http://shop.example/drop?secret", "method": method, "max_retries": retries}
    with pytest.raises(DeviationError, match="no complete answer") as raised:
        await ask(trial, probe(HTTP | fields))
    assert len(received) == sent
    assert "secret" not in str(raised.value)


@pytest.mark.usefixtures("received")
async def test_a_long_http_answer_is_refused(trial: Trial) -> None:
    with pytest.raises(DeviationError, match="longer than 1,048,576 bytes"):
        await ask(trial, probe(HTTP | {"url": "http://shop.example/large"}))


@pytest.mark.usefixtures("received")
async def test_urls_answer_names_the_url_that_keeps_failing(trial: Trial) -> None:
    address = trial.resolved["shop.example", 80].address
    trial.cluster.target = Target((), tuple(TargetUrl(f"http://shop.example/{p}", address) for p in ("up", "down")))
    with pytest.raises(DeviationError, match=r"\(http://shop.example/down: status 503\)"):
        await urls_answer(trial, within_s=1)


@pytest.mark.parametrize(
    ("arguments", "stdout"),
    [(["a b", 1, None], "a b|1|"), ({"--n": 1, "-v": ""}, "--n|1|-v|"), ("$(basename $KUBECONFIG) b", "kubeconfig|b|")],
)
async def test_a_script_beside_the_experiment_gets_its_arguments(
    trial: Trial, tmp_path: Path, arguments: Any, stdout: str
) -> None:
    (tmp_path / "show.sh").write_text('#!/bin/sh\nprintf "%s|" "$@"; echo no >&2; exit 3\n')
    (tmp_path / "show.sh").chmod(0o700)
    answer = await ask(trial, probe(PROCESS | {"path": "./show.sh", "arguments": arguments}, folder=tmp_path))
    assert answer == {"status": 3, "stdout": stdout, "stderr": "no\n"}


async def test_python_functions_beside_the_experiment_answer_and_judge(trial: Trial, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "def count(more, configuration):\n    print('noise')\n    return configuration['n'] + more\n"
        "def is_odd(value):\n    return value % 2\n"
    )
    odd = {"type": "probe", "provider": PYTHON | {"func": "is_odd"}}
    activity = probe(PYTHON | {"arguments": {"more": 1}}, odd, folder=tmp_path, configuration={"n": 2})
    assert await ask(trial, activity) == 3
    assert [await is_tolerated(trial, activity, n) for n in (3, 4)] == [True, False]
    with pytest.raises(ImpossibleError, match=r"mine\.count cannot be called: TypeError: missing"):
        await ask(trial, probe(PYTHON, folder=tmp_path))
    with pytest.raises(DeviationError, match=r"mine\.count failed: KeyError"):
        await ask(trial, probe(PYTHON | {"arguments": {"more": 1}}, folder=tmp_path))


async def test_only_the_end_of_a_long_output_is_kept() -> None:
    result = await run_command(("sh", "-c", "head -c 3000000 /dev/zero; echo end"), 30, {})
    assert (len(result.stdout), result.stdout[-4:]) == (OUTPUT_BYTES_MAX, "end\n")


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("end", ["exit", "cancel", "cancel during the start"])
async def test_the_children_of_a_command_end_with_it(tmp_path: Path, end: str) -> None:
    path = tmp_path / "pid"
    script = 'sleep 60 & echo $! > "$FILE.new"; mv "$FILE.new" "$FILE"' + ("" if end == "exit" else "; wait")
    others = set(psutil.Process().children())
    running = asyncio.create_task(run_command(("sh", "-c", script), 30, {"FILE": str(path)}))
    async with asyncio.timeout(20):
        while not path.exists():
            if end == "cancel during the start" and set(psutil.Process().children()) - others:
                time.sleep(0.01)  # noqa: ASYNC251 - the loop must not finish the start
            else:
                await asyncio.sleep(0)
        if end != "exit":
            running.cancel()
        await asyncio.wait([running])
        while is_running(int(path.read_text())):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_command_is_killed_at_its_timeout() -> None:
    with pytest.raises(CommandTimeoutError, match=r"did not end within 0\.05 s"):
        await run_command(("sleep", "60"), 0.05, {})


async def test_a_check_is_repeated_until_it_passes(trial: Trial, tmp_path: Path) -> None:
    command = 'echo run >> "$FILE"; test "$(wc -l < "$FILE")" = 3'
    assert await check_passes(trial, command, environment={"FILE": str(tmp_path / "runs")})


async def test_a_check_that_keeps_failing_reports_the_end_of_its_output(trial: Trial) -> None:
    with pytest.raises(DeviationError, match=r"exited with 1: 96 \| 97 \| 98 \| 99 \| 100 \| order 7 is missing"):
        await check_passes(trial, "seq 100; echo order 7 is missing >&2; exit 1", within_s=2)


async def test_data_that_is_lost_while_the_application_settles_fails_the_check(trial: Trial, tmp_path: Path) -> None:
    with pytest.raises(DeviationError, match="the check passed at first, but 10 s later it failed: "):
        await check_passes(trial, f"mkdir {tmp_path}/ran", within_s=0, settle_s=10)


async def test_data_that_arrives_while_the_application_settles_passes_the_check(trial: Trial, tmp_path: Path) -> None:
    assert await check_passes(trial, f"! mkdir {tmp_path}/ran", within_s=0, settle_s=10)


async def test_a_longer_watch_can_only_add_a_failure(trial: Trial, tmp_path: Path) -> None:
    def runs(name: str, test: str) -> str:
        return f'echo run >>{tmp_path}/{name}; test "$(wc -l <{tmp_path}/{name})" {test}'

    with pytest.raises(DeviationError, match="passed at first, but 30 s later it failed"):
        await check_passes(trial, runs("lost", "-lt 3"), within_s=0, settle_s=10, watch_s=20)
    with pytest.raises(DeviationError, match="the check failed"):
        await check_passes(trial, runs("late", "-ge 3"), within_s=0, settle_s=10, watch_s=20)
