"""``qd failpoints`` lists the places at which a test can kill a replica or simulate a disk error."""

from __future__ import annotations

import click

from controlplane.base.failpoints import FAILPOINTS, VARIABLE
from controlplane.qd.cli_common.options import output_option, print_json

__all__ = ["failpoints"]


@click.command()
@output_option
def failpoints(output: str) -> None:
    """List the failpoints. Tests use them to make a control-plane replica fail at a certain point."""
    if output == "json":
        print_json([{"name": name, "moment": moment} for name, moment in FAILPOINTS.items()])
        return
    width = max(map(len, FAILPOINTS))
    for name, moment in FAILPOINTS.items():
        click.echo(f"{name:<{width}}  {moment}")
    click.echo(
        "\nTo enable failpoints, set this variable in the environment of one replica: "
        f'{VARIABLE}="NAME=kill@3,NAME=error:EIO"'
    )
