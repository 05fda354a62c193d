"""Plays the steps that change settings and restore, and reads the installation with the owner's commands."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import re
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from http import HTTPStatus
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Final

import aiohttp

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.undo import FaultError
from chaos.experiment.generated import DrawnStep
from chaos.owner.installation import BackupLocation, Installation, OwnerRestore, RestoreRecord
from chaos.tracebacks import LogWatch, summary, unexpected_errors
from controlplane.base.clock import Clock
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from controlplane.qd.machine.settings import MachineSettings

__all__ = ["RestorePlayer"]

_NAMESPACE: Final = "notes"
_NEW_TOKEN: Final = "/api/v1/namespaces/default/serviceaccounts/default/token"  # noqa: S105
_WHO_AM_I: Final = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
_BACKUP_SECRET: Final = "get secret quarterdeck-backup -n kube-system"  # noqa: S105
_UNDO: Final = re.compile(r"to undo this: qd (?:--folder \S+ )?(.*)")
#: Maps each subject to the command that shows it, and to a function that picks the judged part of the output.
_QUESTIONS: Final[dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "backups": ("backup status", lambda shown: _backup_settings(shown["plan"])),
    "addresses": ("address list", lambda shown: {one["address"]: "the API" in one["used_by"] for one in shown}),
    "rebalancer": ("rebalance --auto show", lambda shown: shown["automatic"]),
    "cordons": ("get nodes", lambda shown: _cordoned(shown["items"])),
    "authority": ("certs show", lambda shown: {one["serial"] for one in shown if one["who"] == "authority"}),
    "revoked": ("certs revoked", lambda shown: {one["name"] for one in shown}),
    "tokens": ("token list", lambda shown: {one["id"] for one in shown}),
    "note": (f"get configmap note -n {_NAMESPACE}", lambda shown: shown["data"]["number"]),
}
#: For the commands that begin with these words: what the owner adds, and the subjects that are read again.
_COMMANDS: Final = {
    "backup": ("", ("backups",)),
    "address add": ("", ("addresses",)),
    "address": ("--yes", ("addresses",)),
    "rebalance": ("--yes", ("rebalancer",)),
    "cordon": ("", ("cordons",)),
    "uncordon": ("", ("cordons",)),
    "certs revoke": ("--yes", ("revoked",)),
    "certs rotate": ("--pod-wait 1", ("authority", "revoked", "tokens")),
    "token create": ("", ("tokens",)),
    "token revoke": ("--yes", ("tokens",)),
}
#: Old backups are deleted at most every 30 s, and an address moves within a few seconds.
_CLEAN_UP_S, _SETTLE_S = 45.0, 40.0


@dataclass(frozen=True, slots=True)
class _Point:
    """A state to which the owner can go back."""

    seen: Installation
    file: Path
    time: str


class RestorePlayer:
    """Plays one history on the first machine. ``outcomes`` counts the restores that succeeded or were refused."""

    def __init__(self, cluster: MachineCluster, clock: Clock, note: Callable[[str], None]) -> None:
        self._cluster, self._machines, self._clock, self._note = cluster, cluster.machines, clock, note
        self._on, self._folder = cluster.names[0], cluster.machines.folder / "owner"
        self._record, self.outcomes = RestoreRecord(), Counter[str]()
        self._logs, self._numbers = LogWatch(cluster.log_paths), count(101)
        self._seen: dict[str, Any] = {"cluster": 0}
        self._points: list[_Point] = []
        self._undo: tuple[str, Installation] | None = None
        self._addresses: set[str] = set()
        self._pod_token, self._restored_s = "", 0.0

    async def play(self, steps: Sequence[DrawnStep]) -> RestoreRecord:
        """Play the steps. End early if a restore has changed the backup settings, on which later steps rely."""
        self._folder.mkdir()
        try:
            await self._write_note()
            _, answer = await self._request(self._on_address, _NEW_TOKEN)
            self._pod_token = json.loads(answer)["status"]["token"]
            await self._read(*_QUESTIONS)
            for step in steps:
                if step.action.startswith("snapshot save"):
                    await self._save()
                elif "choice" not in step.arguments and step.action != "UNDO":
                    await self._change(step.action)
                elif not await self._restore(step.action, step.arguments.get("choice", 0)):
                    break
            await self._wait_for_clean_up()
        except FaultError as error:
            self._record.errors.append(str(error))
        self._read_logs()
        return self._record

    # -- steps -------------------------------------------------------------------------------------------------------

    async def _change(self, line: str) -> None:
        number, locations = next(self._numbers), self._record.locations
        added = [ip for ip, is_api in self._seen["addresses"].items() if not is_api and ip != self._cluster.address]
        if line == "address remove IP" and not added:
            line = "address add NEW-IP"
        elif line == "token revoke TOKEN" and not self._seen["tokens"]:
            line = "token create"
        elif line == "backup now" and not self._seen["backups"]["enabled"]:
            line = "backup enable LOCATION"
        values = {
            "NEW-LOCATION": self._folder / f"location-{number}", "NEW-SECRET": self._folder / f"secret-{number}",
            "LOCATION": self._seen["backups"].get("location"), "NEW-IP": self._machines.hosts.free_address(number),
            "IP": min(added, default=""), "NEW-USER": f"user-{number}", "TOKEN": min(self._seen["tokens"], default=""),
            "OTHER-MODE": "off" if self._seen["rebalancer"] else "on", "NODE": self._on,
        }  # fmt: skip
        if "NEW-SECRET" in line:
            await self._qd(f"snapshot keygen {values['NEW-SECRET']}")
        elif "NEW-USER" in line:
            await self._qd(f"certs issue user {values['NEW-USER']}")
        elif "--keep" in line and locations:
            self._look_at_locations()
            locations[-1].keep_last = 1  # either retention may apply until the new one has been read
        options, subjects = next(found for start, found in _COMMANDS.items() if line.startswith(start))
        done = await self._qd(f"{_filled(line, values)} {options}")
        if "NEW-LOCATION" in line:
            self._use_location(str(values["NEW-LOCATION"]))
            Path(f"{locations[-1].name}.secret").touch(mode=0o600)
            Path(f"{locations[-1].name}.secret").write_text(done.stdout)
        await self._read(*subjects)
        if "--keep" in line or "NEW-LOCATION" in line:
            locations[-1].keep_last = self._seen["backups"]["retention"][0]

    def _use_location(self, name: str) -> BackupLocation:
        """Retire the present location, and put this one at the end of the record. It may be an earlier one."""
        locations = self._record.locations
        if locations:
            locations[-1].retired_s = self._clock.wall_ms() / 1000
        location = next((one for one in locations if one.name == name), BackupLocation(name))
        location.retired_s = float("inf")
        locations[:] = [*(one for one in locations if one is not location), location]
        return location

    async def _write_note(self) -> None:
        """Give the user's ConfigMap a value that it has never had."""
        self._seen["note"] = number = str(next(self._numbers))
        note = {"kind": "ConfigMap", "metadata": {"name": "note", "namespace": _NAMESPACE}, "data": {"number": number}}
        objects = [{"kind": "Namespace", "metadata": {"name": _NAMESPACE}}, note]
        await run_in_thread(self._cluster.apply, [{"apiVersion": "v1", **one} for one in objects])

    async def _save(self) -> None:
        await self._write_note()
        await self._qd(f"snapshot save {(file := self._folder / f'{len(self._points)}.qdsnap')}")
        time = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        self._points.append(_Point(dict(self._seen), file, time))

    async def _restore(self, line: str, choice: int) -> bool:
        """Restore, and record what has changed. Return whether the backup settings are as the owner wants them."""
        if line == "UNDO" and self._undo is None:
            return True
        if "--with-settings" in line and "--with-settings" not in (await self._qd("snapshot restore --help")).stdout:
            line = line.replace(" --with-settings", "")
        chosen = await self._choose_point(line, choice)
        await self._write_note()
        location, before = self._record.locations[-1], dict(self._seen)
        values = {
            "FILE": chosen.file, "TIME": chosen.time, "NAMESPACE": _NAMESPACE, "LOCATION": location.name,
            "SECRET": f"{location.name}.secret",
        }  # fmt: skip
        typed, point = _filled(line, values), chosen.seen if "TIME" in line or "FILE" in line else before
        if line == "UNDO" and self._undo is not None:
            typed, point = self._undo
        if line.startswith("server"):
            await self._qd("backup now")
        listed = json.loads((await self._qd("backup list -o json")).stdout)
        location.listed |= {f"volumes/snapshots/{one['snapshot']}" for one in listed["volumes"]}
        location.listed |= {one["file"].removeprefix(f"{location.name}/") for one in listed["objects"]}
        self._look_at_locations()
        self._undo, is_refused = None, False
        if line.startswith("server"):
            await self._recover(typed)
        else:
            is_foreign = " -n " not in typed and line != "UNDO" and chosen.seen["cluster"] < before["cluster"]
            done = await self._restore_in_place(f"{typed} --yes{' --force' * is_foreign}")
            is_refused = done.returncode != 0
            if not is_refused and (undo := _UNDO.search(done.stderr + done.stdout)):
                self._undo = undo[1], before
        self._restored_s = self._clock.monotonic()
        self.outcomes[f"{'refusals' if is_refused else 'successes'} of {line}"] += 1
        restore = OwnerRestore(typed.replace(f"{self._folder}/", ""), before, point, {}, is_refused)
        wanted = restore.wanted_settings()
        location = self._use_location(wanted["location"])
        location.keep_last = max(location.keep_last, wanted["retention"][0])
        await self._read(*_QUESTIONS)
        restore = replace(restore, after=dict(self._seen), wrong_addresses=await self._wrong_addresses())
        self._record.restores.append(restore)
        return bool(backups := self._seen["backups"]) and backups.items() <= wanted.items()

    async def _choose_point(self, line: str, choice: int) -> _Point:
        """Choose an earlier point. A restore from the backups needs one that the present location has."""
        if "LOCATION" not in line and "TIME" not in line:
            return self._points[choice % len(self._points)]
        if not self._seen["backups"]["enabled"]:
            await self._change("backup enable LOCATION")
        wanted = {"location": self._seen["backups"]["location"], "enabled": True}.items()
        while not (points := [one for one in self._points if wanted <= one.seen["backups"].items()]):
            await self._save()
        return points[choice % len(points)]

    async def _restore_in_place(self, line: str) -> CompletedProcess[str]:
        """Restore into the running cluster. If etcd cannot do that, follow the advice to leave etcd meanwhile."""
        done = await self._qd(line, may_fail=True)
        if done.returncode != 0 and "qd store move embedded" in done.stderr:
            await self._qd("store move embedded --yes")
            done = await self._qd(line)
            await self._move_to_etcd()
        elif done.returncode != 0 and "kube-system" not in line:  # the product may protect its own namespace
            raise FaultError(f"`qd {line}` exited with {done.returncode}: {done.stderr.strip()}")
        return done

    async def _move_to_etcd(self) -> None:
        await run_in_thread(self._machines.stop_etcd)
        await self._qd(f"store move {await run_in_thread(self._machines.start_etcd)} --yes")

    async def _recover(self, line: str) -> None:
        """Replace the machine with an empty one, and restore the cluster there. Move it to etcd if it was there."""
        machines, name, disk = self._machines, self._on, self._machines.folder / self._on
        self._read_logs()
        await run_in_thread(machines.pull_plug, name)
        await run_in_thread(machines.remove_pod_logs, name)
        await run_in_thread(machines.run, OUTSIDE, "find", str(disk), "-xdev", "-mindepth", "1", "-delete")
        await run_in_thread(machines.link_up, name)
        self._logs = LogWatch(self._cluster.log_paths)
        await run_in_thread(machines.type, name, *line.split())
        self._note(f"{name}# qd {line}\n{await run_in_thread(machines.wait_said, name, ' --node')}")
        self._seen["cluster"] += 1
        if machines.store == "etcd":
            await self._move_to_etcd()
        await self._qd("backup now --timeout 120", may_fail=True)  # the judge reports backups that are off

    async def _wait_for_clean_up(self) -> None:
        """Give the controllers time to act, if an earlier retention or location of this history could do harm."""
        shortest = min(one.seen["backups"].get("retention", [99])[0] for one in self._points)
        *retired, location = self._record.locations
        is_elsewhere = self._seen["backups"].get("location", location.name) != location.name
        while self._clock.monotonic() < self._restored_s + _CLEAN_UP_S and not location.deleted:
            if shortest >= location.keep_last and not (is_elsewhere and not any(one.late for one in retired)):
                break
            await self._clock.sleep(1.0)
            self._look_at_locations()

    # -- observations ------------------------------------------------------------------------------------------------

    async def _qd(self, line: str, *, may_fail: bool = False) -> CompletedProcess[str]:
        done = await run_in_thread(self._machines.ask, self._on, *self._machines.command(self._on), *line.split())
        output = done.stderr + ("" if line.endswith(("-o json", "--help")) else done.stdout)
        self._note(f"{self._on}# qd {line.strip()} exits with {done.returncode}\n{output}")
        self._record.errors += [f"`qd {line}`: {summary(error)}" for error in unexpected_errors(done.stderr)]
        if done.returncode != 0 and not may_fail:
            raise FaultError(f"`qd {line.strip()}` exited with {done.returncode}: {done.stderr.strip()}")
        return done

    async def _json(self, line: str) -> Any:
        """Return the answer of a command. None: backups were never enabled."""
        deadline_s = self._clock.monotonic() + _SETTLE_S
        while (done := await self._qd(f"{line} -o json", may_fail=self._clock.monotonic() < deadline_s)).returncode:
            if "backups are not enabled" in done.stderr:
                return None
            await self._clock.sleep(1.0)
        return json.loads(done.stdout)

    async def _read(self, *subjects: str) -> None:
        for subject in subjects:
            command, part = _QUESTIONS[subject]
            self._seen[subject] = {} if (answer := await self._json(command)) is None else part(answer)
        if "backups" in subjects and self._seen["backups"]:
            self._seen["backups"]["secret"] = _secret_digest(await self._json(_BACKUP_SECRET))
        status, _ = await self._request(self._on_address, token=self._pod_token)
        self._seen["pod token"] = status == HTTPStatus.CREATED
        self._addresses |= self._seen["addresses"].keys()
        self._note(f"the owner sees:\n{self._seen}")
        self._look_at_locations()

    def _look_at_locations(self) -> None:
        for location in self._record.locations:
            found = self._machines.ask(OUTSIDE, "find", location.name, "-type", "f", "-printf", "%P %T@\n").stdout
            location.observe({path: float(time) for path, time in map(str.split, found.splitlines())})

    async def _wrong_addresses(self) -> tuple[str, ...]:
        listed, deadline_s = self._seen["addresses"], self._clock.monotonic() + _SETTLE_S
        while True:
            wrong = []
            for ip in sorted(self._addresses):
                if bool(await run_in_thread(self._machines.hosts.holders, ip)) != (ip in listed):
                    wrong.append(f"no machine has {ip}" if ip in listed else f"a machine has the unlisted {ip}")
                elif listed.get(ip) and (answer := await self._request(ip))[0] != HTTPStatus.CREATED:
                    wrong.append(f"the API does not serve at {ip}: {answer[1]}")
            if not wrong or self._clock.monotonic() > deadline_s:
                return tuple(wrong)
            await self._clock.sleep(1.0)

    @property
    def _on_address(self) -> str:
        return self._machines.hosts.address(self._on)

    async def _request(self, host: str, path: str = _WHO_AM_I, token: str = "") -> tuple[int, str]:
        """Post an empty object with the token, or else as the administrator. The status is 0 if no answer comes."""
        pki, headers = self._cluster.pki, {"Authorization": f"Bearer {token}"} if token else {}
        tls, url = ssl.create_default_context(cafile=pki.ca), f"https://{MachineSettings(self._on, host).client}{path}"
        if not token:
            tls.load_cert_chain(pki.admin.cert, pki.admin.key)
        try:
            async with asyncio.timeout(10), aiohttp.request("POST", url, ssl=tls, headers=headers, json={}) as answer:
                return answer.status, await answer.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            return 0, repr(error)

    def _read_logs(self) -> None:
        self._record.errors += [f"{path.name}: {summary(error)}" for path, error in self._logs.errors()]


def _filled(line: str, values: dict[str, Any]) -> str:
    return " ".join(str(values.get(word, word)) for word in line.split())


def _backup_settings(plan: dict[str, Any]) -> dict[str, Any]:
    return {
        "location": plan["place"], "enabled": plan["enabled"], "schedule": (plan["everyS"], plan["trialEveryS"]),
        "retention": (plan["keepLast"], plan["keepHourly"], plan["keepDaily"]),
    }  # fmt: skip


def _secret_digest(stored: dict[str, Any]) -> str:
    key = json.loads(base64.b64decode(stored["data"]["settings.json"]))["key"]
    return hashlib.sha256(key.encode()).hexdigest()[:8]


def _cordoned(nodes: list[dict[str, Any]]) -> list[str]:
    return [one["metadata"]["name"] for one in nodes if one["spec"].get("unschedulable")]
