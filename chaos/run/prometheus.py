"""Runs a temporary Prometheus with the configuration of ``qd prometheus``, but with shorter intervals."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import aiohttp
import yaml

from chaos.cluster.commands import run_qd
from chaos.cluster.driver import ClusterDriver
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.formats.text import read_text
from controlplane.base.processes.tether import tethered
from controlplane.local.ports import free_port
from controlplane.qd.local_cluster.prometheus import find_program

__all__ = ["PrometheusError", "TemporaryPrometheus", "hurried", "temporary_prometheus"]

#: The jobs that are scraped every second. The agents are scraped every two seconds.
_CONTROL_PLANE: Final = ("kube-apiserver", "etcd")
_RULES_BYTES_MAX: Final = 4 << 20
_ANSWER_S: Final = 5.0
_START_S: Final = 60.0
_POLL_S: Final = 0.1


class PrometheusError(QuarterdeckError):
    """Prometheus did not answer, or refused a request."""


def hurried(path: Path) -> str:
    """Return a file of rules whose groups are evaluated every second, and whose alerts end with their conditions.
    The lines keep their numbers, so that the errors of Prometheus fit the original.

    Raises:
        ConfigError: the file cannot be read, or is not YAML.
    """
    text = read_text(path, bytes_max=_RULES_BYTES_MAX)
    try:
        groups = _items(_values([yaml.compose(text, yaml.SafeLoader)], "groups"))
    except (yaml.YAMLError, RecursionError) as error:
        raise ConfigError(f"cannot read the rules in {path}: {error}") from error
    rules = _items(_values(groups, "rules"))
    delays = {*_values(groups, "interval"), *_values(groups, "query_offset"), *_values(rules, "keep_firing_for")}
    for node in sorted(delays, key=lambda node: -node.start_mark.index):
        if isinstance(node, yaml.ScalarNode) and node.value:  # the interval 0s means the global one
            end = node.end_mark.index
            text = "0s".join(text[:end].rsplit(node.value, 1)) + text[end:]
    return text


def _values(nodes: Sequence[yaml.Node | None], key: str) -> list[yaml.Node]:
    mappings = (node for node in nodes if isinstance(node, yaml.MappingNode))
    return [value for node in mappings for name, value in node.value if name.value == key]


def _items(nodes: Sequence[yaml.Node]) -> list[yaml.Node]:
    return list({item for node in nodes if isinstance(node, yaml.SequenceNode) for item in node.value})


class TemporaryPrometheus:
    """A Prometheus whose configuration and data are in ``folder``. Requests raise PrometheusError."""

    def __init__(self, folder: Path, session: aiohttp.ClientSession, clock: Clock) -> None:
        self._folder = folder
        self._session = session
        self._clock = clock
        self._address = ""
        self._running = AsyncExitStack()

    async def start(self) -> None:
        """Start Prometheus without data, in place of a running one, and wait until it has loaded the rules.

        Raises:
            ConfigError: it is not installed, or refuses the rules.
        """
        await self.stop()
        await asyncio.to_thread(shutil.rmtree, self._folder / "data", ignore_errors=True)
        self._address = f"127.0.0.1:{free_port()}"
        argv = [
            find_program(), "--config.file=prometheus.yml", f"--web.listen-address={self._address}",
            "--storage.tsdb.path=data", "--web.enable-admin-api", "--log.level=error",
        ]  # fmt: skip
        program = await self._running.enter_async_context(tethered(argv, cwd=self._folder))
        deadline_s = self._clock.monotonic() + _START_S
        while not program.has_ended and self._clock.monotonic() < deadline_s:
            with suppress(PrometheusError):  # it does not listen yet
                await self.groups()
                return
            await self._clock.sleep(_POLL_S)
        program.interrupt()
        await program.wait()
        raise ConfigError("\n".join(("Prometheus did not start. Version 2.42 or newer is needed.", *program.errors)))

    async def stop(self) -> None:
        await self._running.aclose()

    async def groups(self) -> list[dict[str, Any]]:
        """Return the groups of rules, with their alerts."""
        return list((await self._ask("GET", "rules"))["groups"])

    async def number(self, query: str) -> float | None:
        """Return the value of a query with at most one series."""
        result = (await self._ask("GET", "query", query=query))["result"]
        return float(result[0]["value"][1]) if result else None

    async def forget(self, until_ms: int) -> None:
        """Delete all samples before this time."""
        await self._ask("POST", "admin/tsdb/delete_series", **{"match[]": '{__name__!=""}', "end": until_ms / 1000})

    async def _ask(self, method: str, path: str, **params: Any) -> Any:
        try:
            async with self._session.request(method, f"http://{self._address}/api/v1/{path}", params=params) as answer:
                if not answer.ok:
                    raise PrometheusError(f"Prometheus refused {path}: {(await answer.text())[:300]}")
                return (await answer.json())["data"] if answer.status == 200 else None
        except (aiohttp.ClientError, TimeoutError) as error:
            raise PrometheusError(f"Prometheus does not answer: {error!r}") from error


@asynccontextmanager
async def temporary_prometheus(
    driver: ClusterDriver, rules: Sequence[Path], inside: Path, clock: Clock
) -> AsyncIterator[TemporaryPrometheus]:
    """Run Prometheus with these files of rules, or else with Quarterdeck's. Its files are in a temporary folder
    ``inside``. Raises ConfigError."""
    with tempfile.TemporaryDirectory(prefix="prometheus-", dir=inside.absolute()) as name:
        folder = Path(name)
        if why := await run_qd(driver, "prometheus", "--write", name):
            raise ConfigError(why)
        _hurry(folder / "prometheus.yml", rules)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as session:
            prometheus = TemporaryPrometheus(folder, session, clock)
            try:
                await prometheus.start()
                yield prometheus
            finally:
                with keep_cancellation():
                    await prometheus.stop()


def _hurry(path: Path, rules: Sequence[Path]) -> None:
    """Shorten the intervals of a configuration, and give it copies of the rules."""
    config = yaml.safe_load(path.read_text())
    config["global"] |= {"scrape_interval": "2s", "evaluation_interval": "1s"}
    for job in config["scrape_configs"]:
        if job["job_name"] in _CONTROL_PLANE:
            job["scrape_interval"] = "1s"
    originals = rules or [path.with_name(name) for name in config["rule_files"]]
    config["rule_files"] = [f"rules-{n}.yml" for n, _ in enumerate(originals, start=1)]
    for name, original in zip(config["rule_files"], originals, strict=True):
        path.with_name(name).write_text(hurried(original), encoding="utf-8")
    path.write_text(yaml.safe_dump(config))
