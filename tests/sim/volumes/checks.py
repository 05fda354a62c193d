"""The invariants, with the numbers that they have in docs/operating/backup.md."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from controlplane.client.backup_objects import backup_in
from controlplane.kube.backup_health import problems_of
from controlplane.kube.backups import FAILOVER_S, NAME, BackupStatus, current_backup, handle_of, node_of, order_of
from tests.sim.violation import ViolationError
from tests.sim.volumes.machine import Directory

WEEK_MS = 7 * 86_400_000
#: The controller must notice within this time that a machine has a session, and that one without a session answers.
_SESSION_S = 1.5
_ANSWERS_S = 15.0


@dataclass(eq=False)
class Switch:
    """A volume has got another directory, which had the writes ``got``. ``time_ms`` is the true time."""

    order: str
    old: Directory
    got: int
    time_ms: int
    is_automatic: bool
    #: Whether a user has begun to accept or undo it.
    is_handled: bool = False
    had_two_writers: bool = False
    #: Two writers are found by the times of files, which a later jump of the clock can hide.
    has_steady_clock: bool = True

    @property
    def lost(self):
        return (self.old.writes & ~self.got).bit_count()


class Checks:
    """``home`` is the directory that each volume was last given. ``only`` limits the checks to one invariant."""

    def __init__(self, world, only):
        self._world, self._only = world, only
        self.home = {}
        self.switches = []
        self.users_orders = {}
        #: All records that the store has ever had, by name.
        self.recorded = {}
        #: The snapshots that the catalog in the place has listed, and those that another cluster needs.
        self._listed = set()
        self.foreign = set()
        self._has_had_backup = set()
        self._has_had_good_backup = set()

    def require(self, invariant, holds, text):
        if not holds and self._only in (None, invariant):
            self._world.fail(ViolationError(f"invariant {invariant}: {text}"))

    def backups(self):
        return [self.recorded[name] for name in self._world.store.objects["VolumeBackup"]]

    def status(self):
        return BackupStatus.of(self._world.store.objects["ConfigMap"][NAME].data)

    def problems(self):
        return [one.what for one in problems_of(self.status(), self._world.clock.wall_ms())]

    # -- events ------------------------------------------------------------------------------------------------------

    def backup_stored(self, obj):
        self.recorded[obj.metadata.name] = backup = backup_in(obj)
        if (files := self._world.place.saved.get(backup.snapshot)) is not None:
            is_whole = len(files) == len(self._world.apps[self._world.app_of[backup.volume]])
            self.require(2, len(set(files.values())) == 1, f"the backup {backup.name} has files of different times")
            self.require(2, is_whole, f"the backup {backup.name} lacks a volume of its pod")

    def volume_changed(self, name):
        world, volume, old = self._world, self._world.volumes[name], self.home[name]
        machine, order = world.machines.get(node_of(volume)), order_of(volume)
        new = machine and (machine.lost_disk | machine.disk).get(handle_of(volume))
        if new in (None, old) or order is None or order.step not in ("restoring", "switching"):
            return
        first = next((one for one in self.switches if one.order == order.id), None)
        switch = Switch(order.id, old, new.writes, world.clock.true_ms(), order.id not in self.users_orders)
        self.home[name] = new
        self.switches.append(switch)
        world.note(f"  {name} switches from {old.machine.name} to {machine.name}, and loses {switch.lost} writes")
        if (given := self.users_orders.get(order.id)) is not None and not (given.backup or given.lost):
            self.require(1, not switch.lost, f"{name} lost {switch.lost} writes in a move")
        if switch.is_automatic and switch.lost and not old.is_wiped and first is None:
            source, now_s, what = old.machine, world.clock.now_s, f"{name} lost {switch.lost} writes in a fail-over"
            self.require(1, not source.is_stopped_on_purpose, f"{what} after a planned stop of {source.name}")
            is_back = now_s - source.session_since_s > _SESSION_S or now_s - source.answers_since_s > _ANSWERS_S
            self.require(1, not is_back, f"{what} although {source.name} could be reached")
            silent_s = now_s - source.heard_s
            self.require(1, source.has_session or silent_s >= FAILOVER_S, f"{what} after only {silent_s:.0f} s")

    def clock_jumped(self):
        for switch in self.switches:
            switch.has_steady_clock = False

    def volume_deleted(self, name):
        """A user has given up the directories of a volume. Its backups must stay."""
        home = self.home.pop(name)
        home.machine.disk = {handle: one for handle, one in home.machine.disk.items() if one is not home}
        self.switches = [one for one in self.switches if one.old.volume != name]

    def started(self, container):
        app, directories = container.app, container.directories
        self._world.note(f"  {app} starts on {directories[0].machine.name}")
        self.require(2, len({one.writes for one in directories}) == 1, f"{app} started with volumes of different times")
        self.require(1, all(self.home[one.volume] is one for one in directories), f"{app} started with replaced files")
        names = [name for one in directories for name, held in one.machine.disk.items() if held is one]
        self.require(3, "replaced" not in str(names), f"{app} uses a directory that looks safe to delete: {names}")

    def wrote(self, container):
        directory = container.directories[0]
        if self.home[directory.volume] is not directory:
            for switch in [one for one in self.switches if one.old is directory][-1:]:
                is_named_case = directory.machine.fence_may_fail or not switch.is_automatic
                self.require(2, is_named_case, f"{container.app} writes to a replaced directory")
                switch.had_two_writers = self._world.clock.true_ms() > switch.time_ms + 2_000

    def paused(self):
        serving = (one for one in self._world.machines.values() if one.has_session and one.has_runtime)
        pauses = Counter(
            container.app.partition("-")[0]
            for machine in serving
            for container in machine.containers.values()
            if container.paused_s is not None and container.paused_s > machine.session_since_s + 5
        )
        self.require("pauses", max(pauses.values(), default=0) <= 1, "two pods of a workload are paused at once")

    # -- states ------------------------------------------------------------------------------------------------------

    def after_step(self):
        world, saved = self._world, self._world.place.saved
        known = [one for one in self.recorded.values() if one.snapshot in saved]
        contents = {(one.volume, saved[one.snapshot][one.handle]) for one in known}

        def exists(directory):
            return directory.is_wiped or directory in directory.machine.disk.values()

        for name, directory in self.home.items():
            self.require(1, exists(directory), f"the directory of {name} was deleted")
        for switch in self.switches:
            old, is_open = switch.old, switch.is_automatic and not switch.is_handled
            if switch.lost and (is_open or world.clock.true_ms() - switch.time_ms < WEEK_MS - 600_000):
                is_live = not any(one.old is old and not one.lost for one in self.switches)  # an undo, and then a move
                is_kept = exists(old) or (old.volume, old.writes) in contents or not is_live
                self.require(3, is_kept, f"the files of {old.volume} that {switch.order} replaced are gone")
        counts = Counter(one.snapshot for one in known)
        whole = [one for one in known if counts[one.snapshot] == len(saved[one.snapshot])]
        good = {one.volume for one in whole if one.snapshot not in world.place.damaged}
        self._has_had_backup |= {one.volume for one in whole}
        self.require(4, self._has_had_backup <= {one.volume for one in whole}, "a volume has lost all its backups")
        if (catalog := world.place.catalogs.get("c1")) is not None:
            self._listed |= {one.snapshot for one in catalog.backups.values()}
            self._has_had_good_backup |= {one.volume for one in catalog.backups.values() if one.tried_ms} & good
        self.require(4, self._has_had_good_backup <= good, "a volume has lost its last good backup")
        self.require(5, self.foreign <= saved.keys(), "a snapshot of another cluster was deleted")

    def unsettled(self):
        """Yield each invariant, with a text, that a calm cluster must reach although one application has trouble."""
        world, backups, problems = self._world, self.backups(), self.problems()
        for name in (name for name, app in world.app_of.items() if app not in world.troubles):
            own, home = [one for one in backups if one.volume == name], self.home[name]
            if home.is_wiped or any(f"/{name}: the restore failed" in text for text in problems):
                continue  # it has no usable backup
            if not any(home in one.directories and not one.is_fenced for one in home.machine.containers.values()):
                yield 6, f"the pod of {name} does not run"
            calm = [one for one in own if world.place.true_ms[one.snapshot] >= world.calm_since_ms]
            if order_of(world.volumes[name]) or not calm:
                yield 4, f"{name} gets no backups"
            elif current_backup(world.volumes[name], backups) not in calm:
                yield 1, f"a fail-over of {name} would take an outdated backup"
            # Two by the plan, a new one, a tried one, and those that undos need.
            if len(own) > 4 + 2 * (world.counts["orders"] + len(self.switches)):
                yield 4, f"the old backups of {name} are not deleted"
        if any(one.ended_ms > world.clock.wall_ms() for one in self.status().trials.values()):
            yield 4, "no trial follows the one with a time in the future"
        stored = {one.snapshot for one in backups}
        if not (self._listed & world.place.saved.keys()) - self.foreign <= stored <= world.place.saved.keys():
            yield 5, "the list of backups differs from the place"
        for switch in (one for one in self.switches if not one.is_handled):
            shown = " ".join(text for text in problems if f"/{switch.old.volume} " in text)
            if switch.is_automatic and f"went back in time in the fail-over {switch.order}" not in shown:
                yield 3, f"the fail-over {switch.order} is not reported"
            is_visible = switch.had_two_writers and switch.has_steady_clock and not switch.old.is_wiped
            if is_visible and "had two writers" not in shown:
                yield 2, f"the two writers after {switch.order} are not reported"
