"""Finds and kills the pods of a node, and the helper processes of its agent.

It reads only the records that the agent keeps on disk, in the format that ``node.runtime.record`` documents (version 1:
``pods/UID/.agent/containers/ID.json`` with ``name``, ``pid``, ``pgid``, ``start_ticks``, ``boot_id``,
``finished_at_ms``). A recorded process group is killed only if its leader is still the process that was started.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from controlplane.local.procfs import boot_id, stat_of

__all__ = ["containers", "kill", "kill_all", "kill_helpers", "running"]

_HELPERS: Final = frozenset(
    {("-m", "controlplane.manager"), ("-m", "node.ingress"), ("-m", "node.edge"), ("qd-holder", "dns")}
)
_HELPERS_S: Final = 5.0


def running(node_dir: Path, boot: str = "") -> dict[str, list[int]]:
    """Return the process groups of the running containers, by pod uid. ``boot`` is the boot id that the agent sees, if
    it differs from that of this process."""
    found: dict[str, list[int]] = {}
    for uid, _, pgid in _alive(node_dir, boot):
        found.setdefault(uid, []).append(pgid)
    return found


def containers(node_dir: Path, boot: str = "") -> dict[str, dict[str, int]]:
    """Return the process groups of the running containers, by pod uid and container name. See :func:`running`."""
    found: dict[str, dict[str, int]] = {}
    for uid, name, pgid in _alive(node_dir, boot):
        found.setdefault(uid, {})[name] = pgid
    return found


def _alive(node_dir: Path, boot: str = "") -> Iterator[tuple[str, str, int]]:
    """Yield (pod uid, container name, process group) of each running container."""
    boot = boot or boot_id()
    for path in sorted(node_dir.glob("pods/*/.agent/containers/*.json")):
        try:
            record = json.loads(path.read_text())
            pid, pgid = int(record["pid"]), int(record["pgid"])
            start_ticks, boot_then, finished = record["start_ticks"], record["boot_id"], record["finished_at_ms"]
        except OSError, ValueError, TypeError, KeyError:
            continue  # the record is being replaced, or is invalid
        if pid <= 1 or pgid <= 1 or finished or boot_then != boot:
            continue
        stat = stat_of(pid)
        if stat is not None and stat.start_ticks == start_ticks:
            yield path.parents[2].name, str(record.get("name", "")), pgid


def kill_all(node_dir: Path) -> int:
    """Kill every process group of every pod of the node with SIGKILL. Return the number of pods that had one."""
    found = running(node_dir)
    kill(found)
    return len(found)


def kill_helpers(folder: Path) -> None:
    """Kill the children of the replicas and agents that ran in this folder. Those may take some seconds to notice the
    end of their parent, or serve until the next agent does."""
    import psutil  # a slow import that most commands do not need

    helpers = [
        one
        for one in psutil.process_iter(["cwd", "cmdline"])
        if one.info["cwd"] == str(folder.resolve()) and not _HELPERS.isdisjoint(pairwise(one.info["cmdline"] or ()))
    ]
    for one in helpers:
        with suppress(psutil.NoSuchProcess):
            one.kill()
    psutil.wait_procs(helpers, timeout=_HELPERS_S)


def kill(found: Mapping[str, Iterable[int]]) -> None:
    """Kill the process groups that :func:`running` found with SIGKILL."""
    for groups in found.values():
        for pgid in groups:
            try:
                os.killpg(pgid, signal.SIGKILL)
            except ProcessLookupError:
                pass  # it ended before the signal was sent
