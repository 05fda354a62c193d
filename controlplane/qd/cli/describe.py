"""``qd describe`` shows one object: its fields as indented text, then its events."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import indent as indented
from typing import TYPE_CHECKING, Any

import click

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import printable
from controlplane.qd.cli.objects import Found, ObjectPrinter, ObjectQuery
from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.kinds import KindType, discover, kind_of, targets
from controlplane.qd.cli_common.options import namespace_option, output_option, print_json

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = ["describe", "outline"]

_HIDDEN = {"managedFields", "kubectl.kubernetes.io/last-applied-configuration"}
_TAB = "\t"
#: Fields whose keys were chosen by the user. These keys are shown unchanged.
_MAPS = {
    "allocatable", "annotations", "binaryData", "capacity", "data", "labels", "limits", "matchLabels", "nodeSelector",
    "requests", "selector",
}  # fmt: skip


def outline(value: object, indent: int = 0, *, verbatim: bool = False) -> list[str]:
    """Format a JSON-like value as indented ``Key:  value`` lines. With ``verbatim``, the keys are shown unchanged."""
    pad = "  " * indent
    lines: list[str] = []
    if isinstance(value, dict):
        for key, inner in value.items():
            if key in _HIDDEN or inner in ({}, [], None):
                continue
            label = f"{pad}{printable(key) if verbatim else key[:1].upper() + key[1:]}:"
            if isinstance(inner, (dict, list)):
                # The selector of a Service is a map. The selector of a Deployment is a message that contains one.
                own_words = not verbatim and key in _MAPS and not (key == "selector" and "matchLabels" in inner)
                below = outline(inner, indent + 1, verbatim=own_words)
                lines += [label, *below] if below else []
            elif isinstance(inner, str) and "\n" in inner:
                lines += [label, *(f"{pad}  {line}" for line in _lines(inner))]
            else:
                lines.append(f"{label:<{24 + 2 * indent}} {printable(str(inner), keep=_TAB)}")
    elif isinstance(value, list):
        for inner in value:
            if isinstance(inner, (dict, list)):
                block = outline(inner, indent + 1)
                lines += [f"{pad}- {block[0].strip()}", *block[1:]] if block else [f"{pad}-"]
            else:
                text = _lines(str(inner))
                lines += [f"{pad}- {text[0]}", *(f"{pad}  {line}" for line in text[1:])]
    else:
        lines.append(f"{pad}{printable(str(value))}")
    return lines


def _lines(text: str) -> list[str]:
    """Split a value into lines. There is at least one. Only newlines separate lines, and no other Unicode line
    separators."""
    text = text.replace("\r\n", "\n").removesuffix("\n")
    return [printable(line, keep=_TAB) for line in text.split("\n")]


@click.command()
@click.argument("what", nargs=-1, type=KindType(), metavar="KIND [NAME]... | KIND/NAME...")
@namespace_option
@click.option("--selector", "-l", default="", help="Label selector, instead of names.")
@output_option
@click.pass_context
@coroutine
async def describe(context: click.Context, what: Sequence[str], namespace: str, selector: str, output: str) -> None:
    """Show objects in detail, with their events. Without a name, show all objects of the kind."""
    described: list[Any] = []
    async with settings_of(context).http() as http:
        for info, name in targets(what, await discover(http)):
            if name and selector:
                raise ConfigError("use either names or a selector, not both")
            for found in (await ObjectQuery(info, namespace, name, selector).read(http))[0]:
                value, text = await _description(http, found, as_table=output != "json")
                if output != "json":
                    click.echo(f"\n\n{text}" if described else text)
                described.append(value)
    if output == "json":
        print_json(described)
    elif not described:
        err.print(f"No resources found in {namespace} namespace.")


async def _description(http: HttpClient, found: Found, *, as_table: bool) -> tuple[dict[str, Any], str]:
    """Return an object with its related objects, as a value and as text."""
    obj, meta, kind = found.obj, found.obj["metadata"], (found.info.api_version, found.info.kind)
    if kind == ("v1", "Secret"):  # as by kubectl, show only the sizes of the values
        obj["data"] = {key: f"{len(text.rstrip('=')) * 3 // 4} bytes" for key, text in obj.get("data", {}).items()}
        meta["annotations"] = {key: text for key, text in meta.get("annotations", {}).items() if key not in _HIDDEN}
    value: dict[str, Any] = {"object": obj}
    lines = outline(obj)
    pods = [("Pods", "", f"spec.nodeName={meta['name']}")] if kind == ("v1", "Node") else []
    about = f"involvedObject.kind={found.info.kind},involvedObject.name={meta['name']}"
    for title, namespace, fields in (*pods, ("Events", meta.get("namespace", "default"), about)):
        related, _ = await ObjectQuery(kind_of(title), namespace, fields=fields, as_table=as_table).read(http)
        value[title.lower()] = [one.obj for one in related]
        rows = f"\n{indented(ObjectPrinter(namespaces=not namespace).rows(related), '  ')}" if related else "  <none>"
        lines.append(f"{title}:{rows}")
    return value, "\n".join(lines)
