"""Checks the machine's clock, and the dates of its certificates."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.processes.options import split_address
from controlplane.network.commands import NetworkError
from controlplane.qd.doctor.check import CheckReport, Defect, Host, MachineRole
from controlplane.qd.machine.settings import pki_of

__all__ = ["certificates", "wall_clock"]

#: HTTP's header Date has whole seconds.
_DIFFERENCE_S_MAX: Final = 3.0
_TIMEOUT_S: Final = 2.0
_DAY_S: Final = 86_400
_LEFT_S_MIN: Final = 14 * _DAY_S
_SET_CLOCK: Final = "sudo timedatectl set-ntp true"


def wall_clock(role: MachineRole, host: Host, clock: Clock | None = None) -> CheckReport:
    """Check that the clock is plausible, is synchronized, and agrees with those of the replicas."""
    clock = clock or SystemClock()
    defects = [*_differences(role, clock)]
    now_s = clock.wall_ms() / 1000
    if now_s < Path(__file__).stat().st_mtime - _DAY_S:
        defects.append(Defect(f"the clock says {_time(now_s)}, which is before this program was installed", _SET_CLOCK))
    if role.is_local:
        return CheckReport(_time(now_s), defects)
    try:
        is_synchronized = host.run("timedatectl", "show", "--property=NTPSynchronized", "--value").strip() == "yes"
    except NetworkError:  # the machine has no systemd
        return CheckReport(f"{_time(now_s)}; it is unknown whether a time server sets it", defects)
    if not is_synchronized:
        what = (
            "no time server sets the clock, so it drifts; machines whose clocks differ refuse each other's certificates"
        )
        defects.append(Defect(what, _SET_CLOCK))
    return CheckReport("set by a time server", defects)


def _differences(role: MachineRole, clock: Clock) -> Iterator[Defect]:
    for address, client in map(split_address, role.replicas):
        asked_ms = clock.wall_ms()
        try:
            with closing(HTTPConnection(address, client + 1, timeout=_TIMEOUT_S)) as connection:
                connection.request("GET", "/livez")
                theirs_s = parsedate_to_datetime(connection.getresponse().headers.get("Date", "")).timestamp() + 0.5
        except OSError, HTTPException, ValueError:  # the check of the replicas' ports reports this
            continue
        answered_ms = clock.wall_ms()
        ahead_s = (asked_ms + answered_ms) / 2000 - theirs_s
        if abs(ahead_s) > _DIFFERENCE_S_MAX + (answered_ms - asked_ms) / 2000:
            what = f"the clock is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} that of {address}"
            yield Defect(what, f"{_SET_CLOCK}  # on both machines")


def certificates(role: MachineRole, host: Host, clock: Clock | None = None) -> CheckReport:
    """Check that the machine's certificates are valid now and for two more weeks. Raises ConfigError."""
    now_s, pki = (clock or SystemClock()).wall_ms() / 1000, pki_of(role.folder)
    certs = f"qd --folder {shlex.quote(str(role.folder))} certs"
    found, defects = pki.all(), []
    for issued in found:
        one = issued.certificate
        if now_s < one.not_before_s:
            what = f"{issued.path} is valid only from {_time(one.not_before_s)}"
            defects.append(Defect(what, f"{certs} renew  # if the clock is right"))
        elif one.not_after_s - now_s < _LEFT_S_MIN:
            what = (
                f"{issued.path} {'expires' if one.not_after_s > now_s else 'has expired'} at {_time(one.not_after_s)}"
            )
            remedy = f"{f'{certs} init --force && ' if one.is_authority else ''}{certs} renew"
            if not pki.admin.cert.exists():
                remedy = "qd token create --node  # on a control-plane machine; run the printed command here"
            defects.append(Defect(what, remedy))
    first_s = min((issued.certificate.not_after_s for issued in found), default=None)
    return CheckReport("there are none yet" if first_s is None else f"valid until {_time(first_s)}", defects)


def _time(at_s: float) -> str:
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%d %H:%M} UTC"
