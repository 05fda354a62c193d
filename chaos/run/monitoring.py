"""Records what Prometheus tells operators during a run, for ``chaos.judge.alerts`` and ``chaos.judge.metrics``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.saved import saved_revision
from chaos.history import Mark, Recorder
from chaos.judge.alerts import MONITORED, ExpectedAlert, TrialAlerts
from chaos.judge.metrics import UNKNOWN_S, UNREPORTED
from chaos.run.prometheus import PrometheusError, TemporaryPrometheus, temporary_prometheus
from controlplane.base.errors import ConfigError, StatusError
from controlplane.client.backup_objects import read_settings
from controlplane.kube.backups import BackupSettings
from controlplane.kube.encoding.config_file import nearest

__all__ = ["Monitor", "Monitoring", "monitored"]

_POLL_S: Final = 0.5
_SETTINGS_S: Final = 1.0
_DISCOVERY_S: Final = 60.0
#: A poll records at most this many alerts, the critical ones first.
_ALERTS_MAX: Final = 200
#: The alerts have ended when none was seen for this time, which is longer than a scrape and an evaluation.
_QUIET_S: Final = 3.0
#: While alerts remain after the recovery, Prometheus forgets its samples at this interval.
_FORGET_AFTER_S: Final = 10.0
#: The age of the oldest samples that it keeps then.
_KEPT_MS: Final = 5_000
_REPLICAS: Final = '{job="kube-apiserver"}'
_LEADS: Final = '{__name__=~"etcd_server_is_leader|quarterdeck_store_leading", job="kube-apiserver"}'
#: The lower of the two metrics for the data at risk. The first scrape of a leader may lack them.
_AT_RISK: Final = f"""clamp_max(min(max by (__name__) (
    {{__name__=~"quarterdeck_(data_at_risk|archive_lag)_seconds", part!="volumes"}} >= 0)), {UNKNOWN_S})
    or {UNREPORTED} * max({_LEADS} == 1 and {_LEADS} offset 2s == 1)"""
#: The time of the oldest values. A replica that needs half of the timeout sends values that are up to 5 s old.
_SCRAPED: Final = f"min(timestamp(up{_REPLICAS}) - 5 * up * (scrape_duration_seconds > bool 0.45))"
_FAILOVER: Final = "max(quarterdeck_failover_pause_seconds >= 0)"


@dataclass(frozen=True, slots=True)
class Monitoring:
    """The options of a run with Prometheus. Without ``rules``, it evaluates Quarterdeck's."""

    rules: tuple[Path, ...] = ()
    slack: float = 1.0


class Monitor:
    """Polls Prometheus, and records the answers as marks of the current trial."""

    def __init__(self, prometheus: TemporaryPrometheus, cluster: TestCluster, recorder: Recorder, slack: float) -> None:
        self.prometheus = prometheus
        self._cluster = cluster
        self._recorder = recorder
        self._slack = slack
        self._rules: list[str] = []
        self._marks: list[Mark] = []

    async def prepare(self) -> None:
        """Wait until the rules have been evaluated with samples of all targets. Raises ConfigError."""
        clock = self._cluster.clock
        spec = self._cluster.driver.spec
        wanted = len(spec.replicas) + len(spec.nodes) + len(spec.store)
        deadline_s = clock.monotonic() + self._slack * _DISCOVERY_S
        while (found := await self.prometheus.number('sum(up{job=~"kube-apiserver|kubelet|etcd"})') or 0) < wanted:
            if clock.monotonic() > deadline_s:
                raise ConfigError(f"Prometheus reaches {found:g} of {wanted} processes; see: qd prometheus --run")
            await clock.sleep(_POLL_S)
        await clock.sleep(1.0)  # the interval of the evaluations
        rules = (rule for group in await self.prometheus.groups() for rule in group["rules"])
        self._rules = sorted({rule["name"] for rule in rules if rule["type"] == "alerting"})
        if not self._rules:
            raise ConfigError("the files of --rules have no alerting rule; give a file with `groups`")

    def settings(self, expected: Sequence[ExpectedAlert]) -> dict[str, Any]:
        """Return the detail ``monitoring`` for the ``begin`` mark of a trial."""
        return {"alerts": [asdict(one) for one in expected], "rules": self._rules, "slack": self._slack}

    def why_unknown(self, expected: Iterable[ExpectedAlert]) -> str:
        """Describe the first of these alerts that no rule has, or return an empty string."""
        for name in (one.alert for one in expected if one.alert not in self._rules):
            close = nearest(name, self._rules)
            advice = f"did you mean {close!r}?" if close else "correct --rules, or `alerts` in the experiment"
            return f"no rule has the alert {name!r}; {advice}"
        return ""

    def follow(self, mark: Mark) -> None:
        """Take note of a mark of a trial. Polls are recorded from its first mark until :meth:`end_trial`."""
        self._marks.append(mark)

    def end_trial(self) -> None:
        self._marks = []

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            with suppress(PrometheusError):  # the verdict reports the time without answers
                detail = await self._poll()
                if self._marks:
                    self._marks.append(self._recorder.mark(self._marks[0].act, self._marks[0].n, MONITORED, **detail))
            await self._cluster.clock.sleep(_POLL_S)

    async def until_fired(self, within_s: float) -> bool:
        """Wait until the expected alerts have fired. Return whether they have."""
        return await self._until(lambda alerts: not alerts.missing(), self._slack * within_s)

    async def until_ended(self, within_s: float) -> bool:
        """Wait until the alerts of the faults have ended. Return whether they have.

        A rule such as ``increase(x[15m]) > 0`` would remember the fault for long, so the old samples are deleted.
        """
        clock = self._cluster.clock
        deadline_s = clock.monotonic() + self._slack * within_s
        while not await self._until(lambda alerts: not alerts.lasting(), _FORGET_AFTER_S, _QUIET_S):
            if clock.monotonic() > deadline_s:
                return False
            self._cluster.say("alerts remain, so Prometheus forgets its old samples")
            try:
                await self.prometheus.forget(clock.wall_ms() - _KEPT_MS)
            except PrometheusError as error:  # the run must still end with a report
                self._cluster.say(str(error))
        return True

    async def _until(self, holds: Callable[[TrialAlerts], bool], within_s: float, for_s: float = 0.0) -> bool:
        clock = self._cluster.clock
        deadline_s = clock.monotonic() + within_s
        missed_s = clock.monotonic()
        while True:
            if not holds(TrialAlerts(self._marks)):
                missed_s = clock.monotonic()
                if missed_s > deadline_s:
                    return False
            elif clock.monotonic() - missed_s >= for_s:
                return True
            await clock.sleep(_POLL_S)

    async def _poll(self) -> dict[str, Any]:
        asked_ns = self._recorder.now_ns()
        rules = [rule for group in await self.prometheus.groups() for rule in group["rules"]]
        alerts = [
            {
                "labels": alert["labels"],
                "since_ns": self._history_ns(datetime.fromisoformat(alert["activeAt"]).timestamp()),
                "for_s": rule["duration"],
                "is_firing": alert["state"] == "firing",
            }
            for rule in rules
            for alert in rule.get("alerts", ())
        ]
        alerts.sort(key=lambda alert: (alert["labels"].get("severity") != "critical", alert["since_ns"]))
        # This order never overstates the loss: first the time, then the reported value, and the files last.
        scraped_s = await self.prometheus.number(_SCRAPED)
        return {
            "asked_ns": asked_ns,
            "alerts": alerts[:_ALERTS_MAX],
            "errors": [f"{rule['name']}: {rule['lastError'][:300]}" for rule in rules if rule.get("lastError")],
            "scraped_ns": None if scraped_s is None else self._history_ns(scraped_s),
            "at_risk_s": await self.prometheus.number(_AT_RISK),
            "failover_s": await self.prometheus.number(_FAILOVER),
            "saved_revision": await self._saved_revision(),
        }

    def _history_ns(self, unix_s: float) -> int:
        header = self._recorder.header
        return header.anchor_ns + 1_000_000 * (round(1000 * unix_s) - header.anchor_wall_ms)

    async def _saved_revision(self) -> int | None:
        """Return the newest revision in the backup location, or without backups in the archive. Return 0 if it is
        unknown now, and None if the cluster has no copy in a directory."""
        try:
            async with asyncio.timeout(_SETTINGS_S):
                backups = await read_settings(self._cluster.client) or BackupSettings(enabled=False)
        except TimeoutError, StatusError:
            return 0
        location = backups.place if backups.enabled else self._cluster.local.archive_location
        if not location or "://" in location:
            return None
        return await asyncio.to_thread(saved_revision, Path(location), backups.since_ms if backups.enabled else 0)


@asynccontextmanager
async def monitored(cluster: TestCluster, recorder: Recorder, options: Monitoring) -> AsyncIterator[Monitor]:
    """Run Prometheus and a monitor. Raises ConfigError."""
    cluster.say("starting Prometheus")
    async with temporary_prometheus(cluster.driver, options.rules, recorder.path.parent, cluster.clock) as prometheus:
        monitor = Monitor(prometheus, cluster, recorder, options.slack)
        await monitor.prepare()
        polling = asyncio.create_task(monitor.run())
        try:
            yield monitor
        finally:
            polling.cancel()
            await asyncio.wait([polling])
        if not polling.cancelled():
            polling.result()  # it ends only because of a bug
