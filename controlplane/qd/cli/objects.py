"""Reads objects of any kind, as plain values or as the rows of the server's Tables, and prints them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

import click

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.kube.kinds import KindInfo
from controlplane.qd.cli_common.kinds import label_of
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.cli_common.tables import Table

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = ["Found", "ObjectPrinter", "ObjectQuery", "listing_order"]


class Found(NamedTuple):
    """An object. From a Table, it may have only its metadata, and the Table's ``columns`` describe its ``cells``."""

    info: KindInfo
    obj: dict[str, Any]
    cells: Sequence[Any]
    columns: Sequence[dict[str, Any]]


class ObjectQuery(NamedTuple):
    """One object, or without a name all objects that match the selectors. An empty namespace means all."""

    info: KindInfo
    namespace: str = ""
    name: str = ""
    labels: str = ""
    fields: str = ""
    as_table: bool = False

    @property
    def path(self) -> str:
        """The path in the API."""
        if {self.namespace, self.name} & {".", ".."}:
            raise ConfigError("a name or a namespace cannot be . or ..")
        parts = ("namespaces", self.namespace) if self.info.namespaced and self.namespace else ()
        inner = "/".join(quote(part, safe="") for part in (*parts, self.info.resource, self.name) if part)
        return f"/api{'s' if '/' in self.info.api_version else ''}/{self.info.api_version}/{inner}"

    def request(self, **more: str) -> tuple[str, dict[str, str], str]:
        """Return the path, the query and the preferred media type of a request that reads the objects."""
        include = "Object" if self.as_table and self.info.kind == "Event" else ""  # to sort them by time
        query = {"labelSelector": self.labels, "fieldSelector": self.fields, "includeObject": include, **more}
        return self.path, query, "application/json;as=Table;v=v1;g=meta.k8s.io" if self.as_table else ""

    async def read(self, http: HttpClient) -> tuple[list[Found], str]:
        """Return the objects and their resource version. All pages of a list have the same version."""
        found: list[Found] = []
        page = {} if self.name else {"limit": "500"}
        while True:
            answer = await http.ask("GET", *self.request(**page))
            found += self.found_in(answer)
            page["continue"] = answer["metadata"].get("continue")
            if not page["continue"]:
                return found, answer["metadata"].get("resourceVersion", "")

    def found_in(self, answer: dict[str, Any]) -> list[Found]:
        """Return the objects in a Table, a list or a single object. Extension servers may have no Tables."""
        if self.as_table and answer.get("apiVersion") == "meta.k8s.io/v1":
            columns = answer.get("columnDefinitions") or ()
            return [Found(self.info, row["object"], row["cells"], columns) for row in answer.get("rows") or ()]
        head = {"apiVersion": self.info.api_version, "kind": self.info.kind}  # the items of a list may lack these
        items = [answer] if answer.get("kind") == self.info.kind else answer.get("items") or ()
        for item in items:
            item["metadata"].pop("managedFields", None)  # longer than the rest, and left out as by kubectl
        return [Found(self.info, head | item, [item["metadata"]["name"]], [{"name": "Name"}]) for item in items]


class ObjectPrinter:
    """Prints objects in one format. A table keeps the widths of its columns between calls, as a watch needs.

    Args:
        output: None (table), ``wide``, ``json``, ``json-lines``, ``yaml`` or ``name``.
        namespaces, headers: whether tables have a NAMESPACE column, and a heading row.
        kind_in_name: whether names have the form ``pod/web-1``.
    """

    def __init__(
        self, output: str | None = None, *, namespaces: bool = False, headers: bool = True, kind_in_name: bool = False
    ) -> None:
        self.tabular = output in {None, "wide"}
        self._output = output
        self._namespaces = namespaces
        self._headers = headers
        self._kind_in_name = kind_in_name
        self._tables: dict[KindInfo, tuple[Table, Sequence[dict[str, Any]]]] = {}
        self._separator = ""

    def show(self, found: Sequence[Found], *, as_list: bool = False) -> None:
        """Print a table for each kind, or a document for each object, or with ``as_list`` one ``List``."""
        if self.tabular:
            kinds = dict.fromkeys(one.info for one in found)
            text = "\n\n".join(self.rows([one for one in found if one.info == info]) for info in kinds)
        elif self._output == "name":
            text = "\n".join(label_of(one.info, one.obj["metadata"]["name"]) for one in found)
        else:
            items = [one.obj for one in found]
            listed = {"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": items}
            text = "\n".join(map(self._document, [listed] if as_list else items))
        has_values = not self.tabular and self._output != "name"
        echo = echo_secret if has_values and any(one.info.kind == "Secret" for one in found) else click.echo
        echo(text, nl=bool(text))

    def _document(self, document: dict[str, Any]) -> str:
        if self._output in ("json", "json-lines"):
            return json.dumps(document, indent=4 if self._output == "json" else None)
        separator, self._separator = self._separator, "---\n"
        return separator + dump_yaml(document).rstrip()

    def rows(self, found: Sequence[Found]) -> str:
        """Format objects of one kind as the next rows of its table."""
        info = found[0].info
        if info not in self._tables:  # only the first event of a watch has the columns
            headings = [name.upper() for name, _ in self._cells(found[0], found[0].columns)]
            self._tables[info] = Table(headings, headings_shown=self._headers), found[0].columns
        table, columns = self._tables[info]
        return table.add([[cell for _, cell in self._cells(one, columns)] for one in sorted(found, key=listing_order)])

    def _cells(self, found: Found, columns: Sequence[dict[str, Any]]) -> list[tuple[str, str]]:
        texts = [one if isinstance(one, str) else "" if one is None else json.dumps(one) for one in found.cells]
        texts += [""] * (len(columns) - len(texts))
        every = dict(zip((column["name"] for column in columns), texts, strict=False))
        if found.info.kind == "Event" and self._output != "wide" and every.get("Count", "1") != "1":
            texts[0] += f" (x{every['Count']} over {every.get('First Seen')})"
        if self._kind_in_name and columns[0]["name"] == "Name":
            texts[0] = label_of(found.info, texts[0])
        has_namespace = self._namespaces and found.info.namespaced
        return [("Namespace", found.obj["metadata"].get("namespace", ""))] * has_namespace + [
            (column["name"], text)
            for column, text in zip(columns, texts, strict=False)
            if self._output == "wide" or not column.get("priority")
        ]


def listing_order(found: Found) -> tuple[str, str]:
    """Return the key that sorts events by time, and other objects by name."""
    obj, meta = found.obj, found.obj["metadata"]
    if found.info.kind == "Event":
        return obj.get("lastTimestamp") or obj.get("eventTime") or meta["creationTimestamp"], meta["name"]
    return meta.get("namespace", ""), meta["name"]
