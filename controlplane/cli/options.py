"""Options and argument types that several commands share."""

from __future__ import annotations

import re

import click

__all__ = ["Seconds", "all_namespaces_option", "namespace_option", "offer_namespaces", "output_option"]


def _namespace() -> str:
    """Return the namespace that was given before the sub-command, as kubectl also allows."""
    from controlplane.cli.common import CliSettings

    settings = click.get_current_context().find_object(CliSettings)
    return (settings.namespace if settings is not None else "") or "default"


def offer_namespaces(context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[str]:
    """Suggest namespaces for completion."""
    from controlplane.cli.candidates import namespaces  # a slow import: grpc

    return [name for name in namespaces(context) if name.startswith(incomplete)]


namespace_option = click.option(
    "--namespace",
    "-n",
    default=_namespace,
    shell_complete=offer_namespaces,
    help="Namespace, if not the one named default.",
)
all_namespaces_option = click.option("--all-namespaces", "-A", is_flag=True, help="Every namespace.")
output_option = click.option(
    "--output", "-o", type=click.Choice(["table", "json"]), default="table", show_default=True
)  # fmt: skip

_UNITS_S = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|h|m|s)")


class Seconds(click.ParamType[float]):
    """A duration in seconds (``90``) or in kubectl's format (``90s``, ``1m30s``, ``500ms``)."""

    name = "duration"

    def convert(self, value: str | float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the seconds. Fails with a usage error that shows the allowed formats."""
        if isinstance(value, (int, float)):
            return float(value)
        if re.fullmatch(r"\d+(\.\d+)?", value):
            return float(value)
        parts = _PART.findall(value)
        if not parts or "".join(number + unit for number, unit in parts) != value:
            self.fail(f"{value!r} is not a duration; write 90, 90s or 1m30s", param, ctx)
        return sum(float(number) * _UNITS_S[unit] for number, unit in parts)
