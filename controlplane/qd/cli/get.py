"""``qd get``, ``qd events`` and ``qd api-resources`` show objects, once or continuously (``-w``)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, ConfigError
from controlplane.client import ExpiredError, NotFoundError, UnavailableError
from controlplane.kube.kinds import KindInfo
from controlplane.qd.cli.objects import Found, ObjectPrinter, ObjectQuery, listing_order
from controlplane.qd.cli_common.common import Client, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.kinds import KindType, discover, discover_with_gaps, kind_of, targets
from controlplane.qd.cli_common.options import all_namespaces_option, namespace_option, output_option, print_report
from controlplane.qd.cli_common.tables import table

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = ["api_resources", "events", "follow", "get", "list_all"]

_PAGE = 500
#: The pause before a watch that has ended is opened again.
_PAUSE_S = 0.2


@click.command()
@click.argument("what", nargs=-1, type=KindType(), metavar="KIND [NAME]... | KIND/NAME...")
@namespace_option
@all_namespaces_option
@click.option("--selector", "-l", default="", help="Label selector, such as app=web,tier!=db.")
@click.option("--field-selector", default="", help="Field selector, such as spec.nodeName=node-1.")
@click.option(
    "--output", "-o", type=click.Choice(["wide", "json", "yaml", "name"]), help="Output format, instead of the table."
)
@click.option("--watch", "-w", is_flag=True, help="After listing, print changes as they happen.")
@click.option("--no-headers", is_flag=True, help="Do not print the column names.")
@click.option("--ignore-not-found", is_flag=True, help="Do not fail if an object does not exist.")
@click.pass_context
@coroutine
async def get(
    context: click.Context,
    what: Sequence[str],
    namespace: str,
    all_namespaces: bool,
    selector: str,
    field_selector: str,
    output: str | None,
    watch: bool,
    no_headers: bool,
    ignore_not_found: bool,
) -> None:
    """Show objects of any kind. Examples: qd get pods -o wide; qd get deploy/web -o yaml; qd get jobs -l app=web -w"""
    async with settings_of(context).http() as http:
        wanted = targets(what, await discover(http))
        named = any(name for _, name in wanted)
        if watch and len(wanted) > 1:
            raise ConfigError("-w works with one kind or one object only")
        if named and (selector or field_selector):
            raise ConfigError("use either names or a selector, not both")
        if named and all_namespaces:
            raise ConfigError("-A cannot be used with a name: give the namespace with -n")
        several = len({info for info, _ in wanted}) > 1
        printer = ObjectPrinter(output, namespaces=all_namespaces, headers=not no_headers, kind_in_name=several)
        found: list[Found] = []
        missing: list[str] = []
        for info, name in wanted:
            chosen = ObjectQuery(
                info, "" if all_namespaces else namespace, name, selector, field_selector, printer.tabular
            )
            try:
                more, version = await chosen.read(http)
                found += more
            except NotFoundError as error:
                missing.append(error.message)
        if watch and named and not missing:  # the object's own version may be too old to watch from
            chosen = chosen._replace(name="", fields=f"metadata.name={chosen.name}")
            found, version = await chosen.read(http)
        printer.show(found, as_list=len(wanted) > 1 or not named)
        if printer.tabular and not (found or named or watch):
            namespaced = any(info.namespaced for info, _ in wanted) and not all_namespaces
            err.print(f"No resources found in {namespace} namespace." if namespaced else "No resources found.")
        if missing and not ignore_not_found:
            raise NotFoundError(Code.NOT_FOUND, "; ".join(missing), reason="NotFound")
        if watch and not missing:
            await follow(http, printer, chosen, version)


async def list_all(
    client: Client, info: KindInfo, namespace: str, selector: str = "", field_selector: str = ""
) -> tuple[list[Any], str]:
    """Return all selected objects of a built-in kind as messages, and the revision at which all pages are read."""
    items: list[Any] = []
    token = ""
    while True:
        page = await client.list(
            info.message,
            namespace=namespace,
            label_selector=selector,
            field_selector=field_selector,
            limit=_PAGE,
            continue_token=token,
        )
        items += page.items
        token = page.continue_token
        if not token:
            return items, page.resource_version


async def follow(http: HttpClient, printer: ObjectPrinter, chosen: ObjectQuery, version: str) -> None:
    """Print changes after ``version`` until interrupted.

    If a replica fails, the watch continues at the same revision on another replica. That revision may no longer exist,
    because it was compacted or is from before a restore. Then the objects are listed again, with a message.
    """
    is_failing = False
    while True:
        try:
            if not version:
                found, version = await chosen.read(http)
                printer.show(found)
            async for event in http.watch(*chosen.request(resourceVersion=version, allowWatchBookmarks="true")):
                is_failing, version = False, event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    printer.show(chosen.found_in(event["object"]))
        except UnavailableError as error:
            if not is_failing:
                err.print(f"watching {chosen.info.resource} failed, trying again: {error.message}")
            is_failing = True
        except ExpiredError:
            err.print(f"some changes to {chosen.info.resource} were missed; listing all again")
            version = ""
        await SystemClock().sleep(_PAUSE_S)


@click.command()
@namespace_option
@all_namespaces_option
@click.option("--for", "target", default="", metavar="KIND/NAME", help="Only events about this object.")
@click.option("--watch", "-w", is_flag=True, help="Print events as they happen.")
@output_option
@click.pass_context
@coroutine
async def events(
    context: click.Context, namespace: str, all_namespaces: bool, target: str, watch: bool, output: str
) -> None:
    """List events, oldest first."""
    form = None if output == "table" else "json-lines" if watch else "json"
    scope, printer = "" if all_namespaces else namespace, ObjectPrinter(form, namespaces=all_namespaces)
    chosen = ObjectQuery(kind_of("events"), scope, as_table=printer.tabular)
    async with settings_of(context).http() as http:
        if target:
            info, name = targets([target], await discover(http))[0]
            if not name:
                raise ConfigError(f"--for {target}: must be KIND/NAME, such as pod/web-1")
            chosen = chosen._replace(fields=f"involvedObject.kind={info.kind},involvedObject.name={name}")
        found, version = await chosen.read(http)
        printer.show(sorted(found, key=listing_order), as_list=not watch)
        if watch:
            await follow(http, printer, chosen, version)
        elif not found:
            err.print(f"No events found in {scope} namespace." if scope else "No events found.")


@click.command("api-resources")
@output_option
@click.pass_context
@coroutine
async def api_resources(context: click.Context, output: str) -> None:
    """List the kinds that the cluster serves. The exit code is 1 if an extension server does not answer."""
    async with settings_of(context).http() as http:
        served, silent = await discover_with_gaps(http)
    rows: dict[str, list[str]] = {}
    for info, (short_names, _) in served.items():
        cells = [info.resource, ",".join(short_names), info.api_version, str(info.namespaced).lower(), info.kind]
        rows.setdefault(info.qualified, cells)
    listed = [
        {"name": name, "short_names": short.split(",") if short else [], "api_version": version, "kind": kind,
         "namespaced": namespaced == "true"}
        for name, short, version, namespaced, kind in rows.values()
    ]  # fmt: skip
    print_report(output, listed, table(["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"], list(rows.values())))
    if silent:
        fail(f"the list is incomplete: the server of {', '.join(silent)} does not answer; see `qd get apiservices`")
