"""The names under which users can specify a kind: plural, singular and short name, each also with its group. Both
``deployment/web`` and ``deploy web`` are accepted."""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click
from click.shell_completion import CompletionItem

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import printable
from controlplane.kube.kinds import KINDS, KindInfo, info_of, names_of
from controlplane.kube.objects import K8sObject
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = [
    "BUILT_IN",
    "KindType",
    "PodType",
    "Served",
    "discover",
    "discover_with_gaps",
    "kind_of",
    "label_of",
    "row_of",
    "targets",
    "title_of",
]

#: Kinds, each with its short names and its categories. Of several kinds with the same name, the first one counts.
Served = Mapping[KindInfo, tuple[Sequence[str], Sequence[str]]]
#: The kinds that commands and completion know without asking the cluster.
BUILT_IN: Served = {info: (names_of(info.api_version, info.kind)[3], ()) for info in KINDS}


async def discover(http: HttpClient) -> Served:
    """Return all kinds that the cluster serves. The core group, and the preferred version of each group, come first."""
    return (await discover_with_gaps(http))[0]


async def discover_with_gaps(http: HttpClient) -> tuple[Served, list[str]]:
    """Like :func:`discover`, but also return the API versions whose extension server has not told its kinds."""
    served = {}
    silent = []
    for path in ("/api", "/apis"):
        found = await http.ask(
            "GET", path, accept="application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
        )
        for group, version in ((one, version) for one in found["items"] for version in one.get("versions", ())):
            api_version = f"{group['metadata'].get('name', '')}/{version['version']}".lstrip("/")
            if version.get("freshness") == "Stale":
                silent.append(api_version)
            for one in version.get("resources", ()):
                kind, namespaced = one.get("responseKind", {}).get("kind", ""), one["scope"] == "Namespaced"
                info = KindInfo(Unstructured, kind, api_version, one["resource"], "unstructured", namespaced)
                served[info] = one.get("shortNames") or (), one.get("categories") or ()
    return served, silent


def _group(info: KindInfo) -> str:
    group, slash, _ = info.api_version.partition("/")
    return f".{group}" if slash else ""


def title_of(info: KindInfo) -> str:
    """Return the kind in the form used in messages and by ``-o name``: ``pod``, ``deployment.apps``."""
    return f"{info.kind.lower()}{_group(info)}"


def label_of(info: KindInfo, name: str) -> str:
    """Return an object's name in the form used in messages and by ``-o name``: ``deployment.apps/web``."""
    return f"{title_of(info)}/{printable(name)}"


def row_of(obj: K8sObject) -> KindInfo:
    """Return the kind of an object. For an unstructured object, the kind comes from its own fields."""
    if isinstance(obj, Unstructured):
        return KindInfo(Unstructured, obj.kind, obj.api_version, "", "unstructured", True)
    return info_of(type(obj))


def _words(served: Served) -> dict[str, KindInfo]:
    """Return the kind for each word. A short name never hides the plural or the singular of another kind."""
    names = [(info, name) for info in served for name in (info.resource, info.kind.lower())]
    names += [(info, name) for info, (short_names, _) in served.items() for name in short_names]
    return {
        name + suffix: info
        for info, name in reversed(names)
        for suffix in ("", _group(info), f".{info.api_version.rpartition('/')[2]}{_group(info)}")
    }


#: The words that completion offers.
_WORDS = {
    word for word, info in _words(BUILT_IN).items() if "." not in word or word in (info.qualified, title_of(info))
}


def kind_of(word: str, served: Served = BUILT_IN) -> KindInfo:
    """Return the kind for a word. Raises ConfigError with the most similar name if there is no such kind."""
    words = _words(served)
    if word.lower() not in words:
        near = difflib.get_close_matches(word.lower(), words, n=1)
        hint = f"did you mean {near[0]!r}?" if near else "`qd api-resources` lists all kinds"
        who = "this command does not take" if served is BUILT_IN else "the cluster does not serve"
        raise ConfigError(f"{who} the kind {word!r}; {hint}")
    return words[word.lower()]


def targets(arguments: Sequence[str], served: Served = BUILT_IN) -> list[tuple[KindInfo, str]]:
    """Parse ``("deploy", "a", "b")``, ``("deploy/a", "svc/b")``, ``("pods,svc",)`` or a category such as ``("all",)``
    into kinds and names. An empty name means all objects. Raises ConfigError for other forms."""
    if not arguments:
        raise ConfigError("give a kind, such as pods; `qd api-resources` lists all kinds")
    if any("/" in argument for argument in arguments):
        pairs = []
        for argument in arguments:
            word, separator, name = argument.partition("/")
            if not separator or not name:
                raise ConfigError(f"{argument!r}: if one argument is KIND/NAME, all must be")
            pairs.append((kind_of(word, served), name))
        return list(dict.fromkeys(pairs))
    infos: dict[KindInfo, None] = {}
    for word in arguments[0].split(","):
        members = [info.qualified for info, (_, categories) in served.items() if word.lower() in categories]
        infos |= dict.fromkeys(kind_of(one, served) for one in members or [word])
    names = list(dict.fromkeys(arguments[1:])) or [""]
    return [(info, name) for info in infos for name in names]


class KindType(click.ParamType[str]):
    """The type of an argument that is a kind or KIND/NAME. Supports completion."""

    name = "kind"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Suggest kinds. After a kind or a slash, suggest the names of its objects."""
        from controlplane.qd.cli_common.candidates import object_names

        before = ctx.params.get(param.name or "") or ()
        word, slash, begun = incomplete.partition("/")
        if slash and word.lower() in _WORDS:
            found = [f"{word}/{name}" for name in object_names(ctx, kind_of(word)) if name.startswith(begun)]
        elif before and before[0].lower() in _WORDS:
            found = [name for name in object_names(ctx, kind_of(before[0])) if name.startswith(incomplete)]
        else:
            found = [word for word in sorted(_WORDS) if word.startswith(incomplete)]
        return [CompletionItem(word) for word in found]


class PodType(KindType):
    """The type of an argument that is a pod, or KIND/NAME of an object that has pods. Supports completion."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Suggest pods. After a slash, suggest the names of that kind's objects."""
        from controlplane.qd.cli_common.candidates import object_names

        if "/" in incomplete:
            return super().shell_complete(ctx, param, incomplete)
        pods = object_names(ctx, kind_of("pods"))
        return [CompletionItem(name) for name in [*pods, "deployment/", "replicaset/"] if name.startswith(incomplete)]
