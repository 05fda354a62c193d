"""Draws an owner's history from a seed. The module has no side effects.

In a history of maintenance, all mishaps and removals hit one machine, the victim, so the cluster keeps its majority.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final

from chaos.cluster.selectors import pick, sample
from chaos.experiment.generated import DrawnStep
from controlplane.base.rand import SeededRand

__all__ = [
    "CLAIMS",
    "LOCAL_NODE",
    "LOCAL_REPLICAS",
    "MACHINES",
    "MISHAPS",
    "REPLICAS",
    "RESTORES",
    "SET_UP",
    "SPARE",
    "Breakage",
    "draw_breakages",
    "draw_history",
    "draw_restores",
]

REPLICAS: Final = ("m1", "m2", "m3")
MACHINES: Final = (*REPLICAS, "m4")
#: The machine that gets the copy of a disk.
SPARE: Final = "m5"
#: One machine has no claim, so that the owner can uninstall it.
CLAIMS: Final = {name: f"rows-{name}" for name in MACHINES if name != "m3"}
MISHAPS: Final = ("off", "cut off", "unmounted", "cloned", "cloned and off")
#: Stands for the line with which a machine was first set up.
SET_UP: Final = "SET-UP"
#: Stands for the steps of :func:`draw_restores`, which follow when the cluster is whole again.
RESTORES: Final = "settings and restores"
LOCAL_REPLICAS: Final = ("r1", "r2", "r3")
LOCAL_NODE: Final = "node-1"

#: The variants of each command. Words in capitals get their values when the command is typed.
_ON_VICTIM: Final = (
    (SET_UP,),
    ("join ADDRESS --token OLD-TOKEN", "join ADDRESS --token TOKEN"),
    ("uninstall", "uninstall --force"),
)
_ROTATE: Final = tuple(f"certs rotate{one}{other}" for one in ("", " --force") for other in ("", " --revoke-tokens"))
_ON_REPLICA: Final = (
    *[_ROTATE, ("snapshot restore FIRST-FILE", "snapshot restore LAST-FILE")] * 2,
    ("certs revoke USER", "certs revoke VICTIM"),
    ("token revoke OLD-TOKEN",),
    ("token create", "snapshot save NEW-FILE"),
    ("upgrade",),
    ("store move OTHER-STORE",),
    ("member remove VICTIM",),
    ("delete node VICTIM",),
)
_SLIPS: Final = ("", "", "", "repeat", "kill", "kill", "overlap", "overlap")

_SCHEDULES: Final = ("--every 15s", "--every 30s", "--every 30s --trial-every 12h", "--every 1h")
_RETENTIONS: Final = ("--keep last=1,daily=0", "--keep last=40,daily=30")
_SAVE: Final = "snapshot save NEW-FILE"
_CHANGES: Final = (
    ("backup enable NEW-LOCATION", "backup enable NEW-LOCATION --key-file NEW-SECRET"),
    (*(f"backup enable LOCATION {one}" for one in _SCHEDULES), "backup disable", "backup disable"),
    *[tuple(f"backup enable LOCATION {one}" for one in _RETENTIONS)] * 2,
    ("backup now",),
    ("address api NEW-IP", "address api NEW-IP", "address api --remove", "address add NEW-IP", "address remove IP"),
    ("certs revoke NEW-USER", "certs revoke NEW-USER", "certs rotate", "certs rotate --revoke-tokens"),
    ("token create", "token revoke TOKEN"),
    ("rebalance --auto OTHER-MODE", "rebalance --auto OTHER-MODE", "cordon NODE", "uncordon NODE"),
)
_RESTORES: Final = (
    ("snapshot restore FILE",),
    ("snapshot restore FILE", "snapshot restore FILE --with-settings", "snapshot restore FILE --with-settings"),
    tuple(f"snapshot restore LOCATION --key-file SECRET --to-time TIME{one}" for one in ("", "", " --with-settings")),
    (
        "snapshot restore FILE -n NAMESPACE", "snapshot restore FILE -n kube-system",
        "backup restore -n NAMESPACE --to-time TIME",
    ),
)  # fmt: skip
_RECOVERIES: Final = tuple(
    f"server --restore LOCATION --key-file SECRET{when}{authority}"
    for when in ("", " --to-time TIME", " --to-time TIME --with-settings")
    for authority in ("", " --new-authority")
)


class Breakage(StrEnum):
    """What happens to a cluster before the owner asks for advice."""

    ERASE = "erase the data"
    DAMAGE = "damage the log"
    KILL = "kill the process"
    FREEZE = "freeze the process"
    STOP = "stop the process"
    REINSTALL = "reinstall the machine"
    FILL = "fill the store"


def draw_breakages(seed: int, *, is_local: bool) -> list[DrawnStep]:
    """Return one or two breakages. Each hits the processes or machines ``of``, and may also kill an ``agent``."""
    rand = SeededRand(f"breakages-{seed}")
    replicas, nodes = (LOCAL_REPLICAS, (LOCAL_NODE,)) if is_local else (REPLICAS, MACHINES)
    own = [Breakage.FREEZE] if is_local else [Breakage.REINSTALL, Breakage.FILL] * 2
    kinds = [*[Breakage.ERASE] * 3, *[Breakage.DAMAGE] * 2, Breakage.KILL, Breakage.STOP, *own]
    steps = []
    for _ in range(rand.randint(1, 2)):
        kind = pick(kinds, rand)
        # The archives are on the machines, so one of them must keep its disk.
        names = sample(replicas, rand.randint(1, 2 if kind is Breakage.REINSTALL else 3), rand)
        if kind in (Breakage.KILL, Breakage.FREEZE, Breakage.STOP) and rand.random() < 0.5:
            names.append(nodes[-1])
        arguments = {"of": ",".join(replicas if kind is Breakage.FILL else sorted(names))}
        if rand.random() < 0.25:
            arguments["agent"] = pick(nodes, rand)
        steps.append(DrawnStep(kind, arguments))
    return steps


def draw_history(seed: int) -> list[DrawnStep]:
    """Return two to four commands, and perhaps a mishap that lasts until they have ended. A command is killed, or
    overlapped by the next step, ``after_s`` after it has printed ``lines`` lines."""
    rand = SeededRand(seed)
    victim, mishap, mishap_at = pick(MACHINES, rand), pick(("", "", *MISHAPS), rand), pick((0, 0, 1), rand)
    others, steps = [name for name in REPLICAS if name != victim], []
    for number in range(rand.randint(2, 4)):
        if mishap and number == mishap_at:
            steps.append(DrawnStep(mishap, {"victim": victim}))
        state = mishap if number >= mishap_at else ""
        # Only a command on the victim can tell a wrong disk from a machine that is off.
        if rand.random() < {"off": 0.0, "": 0.2, "cut off": 0.2}.get(state, 0.5):
            line, on = pick(pick(_ON_VICTIM, rand), rand), victim
        else:
            line, on = pick(pick(_ON_REPLICA, rand), rand), pick(others if state else REPLICAS, rand)
        arguments: dict[str, Any] = {"on": on, "victim": victim}
        if slip := pick(_SLIPS, rand):
            arguments["slip"] = slip
        if slip in ("kill", "overlap"):
            arguments |= {"lines": pick((0, 1, 1, 2, 3, 4), rand), "after_s": round(1.5 * rand.random() ** 2, 1)}
        steps.append(DrawnStep(line, arguments))
    if rand.random() < 0.25:
        steps.append(DrawnStep(RESTORES, {"victim": victim}))
    return steps


def draw_restores(seed: int, *, with_recoveries: bool) -> list[DrawnStep]:
    """Return about ten steps in two rounds. A round changes settings and saves snapshots, and then restores once or
    twice. ``choice`` selects the earlier point. A recovery replaces the cluster with an empty machine."""
    rand = SeededRand(f"restores-{seed}")
    restores = (*_RESTORES, *[_RECOVERIES] * with_recoveries)
    lines = [f"backup enable NEW-LOCATION {pick(_SCHEDULES, rand)} {pick(_RETENTIONS, rand)}", _SAVE]
    if rand.random() < 0.25:
        lines.insert(0, _SAVE)
    for _ in range(2):
        changes = [pick(pick(_CHANGES, rand), rand) for _ in range(rand.randint(2, 3))]
        if rand.random() < 0.5:
            changes.insert(rand.randint(0, len(changes) - 1), _SAVE)
        lines += [*changes, first := pick(group := pick(restores, rand), rand)]
        if rand.random() < 0.5:
            undo = () if first.startswith("server") else ("UNDO",)
            lines.append(pick((*undo, pick(group, rand), pick(pick(restores, rand), rand)), rand))
    return [DrawnStep(line, {"choice": rand.randint(0, 11)} if "restore" in line else {}) for line in lines]
