"""``qd upgrade`` replaces the running release on this machine with the installed one; see ``machine.upgrade_steps``."""

from __future__ import annotations

import click

from controlplane.base.errors import ConfigError
from controlplane.qd.cli.recovery_options import old_access_option
from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.options import Seconds, command_line
from controlplane.qd.machine.settings import MachineSettings, default_folder
from controlplane.qd.machine.upgrade_steps import UpgradeCaller, upgrade_machine
from controlplane.qd.old_access.decision import OldAccess

__all__ = ["upgrade"]


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the steps and whether the upgrade is safe; change nothing.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=600.0,
    show_default="10m",
    help="How long to wait until the new release serves.",
)
@old_access_option
@click.pass_context
@coroutine
async def upgrade(context: click.Context, dry_run: bool, timeout_s: float, old_access: OldAccess | None) -> None:
    """Upgrade this machine to the installed release.

    Install the new package, then run this command. It names the next machine, where you do the same. One machine is
    upgraded at a time, and only while every control-plane replica is healthy. Clients are served and pods run all the
    time. If the command is interrupted, run it again.

    First it lists the users and applications that rely on a security hole of the old release, with the command that
    grants each one its access. It goes on when that list is empty, or when you give --old-access.
    """
    folder = settings_of(context).folder or default_folder()
    machine = MachineSettings.load(folder)
    if machine is None:
        raise ConfigError(
            f"{folder} contains no machine of `qd server` or `qd join`; if the machine is in another folder, run: "
            "qd --folder DIR upgrade"
        )
    caller = UpgradeCaller(command_line(context), timeout_s, err.print, click.echo, old_access)
    await upgrade_machine(folder, machine, caller, dry_run=dry_run)
