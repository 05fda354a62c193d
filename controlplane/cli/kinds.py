"""The names under which users can specify a kind: plural, singular and short name. Both ``deployment/web`` and ``deploy
web`` are accepted."""

from __future__ import annotations

import difflib
from collections.abc import Sequence

import click
from click.shell_completion import CompletionItem

from controlplane.api import registry
from controlplane.base.errors import ConfigError
from controlplane.base.text import printable
from controlplane.kube.kinds import KINDS, KindInfo, info_of
from controlplane.kube.objects import K8sObject
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["KindType", "PodType", "Target", "kind_of", "label_of", "row_of", "short_names", "targets", "title_of"]

_SHORT = {kind.resource: kind.short_names for kind in registry.KINDS}
#: The kinds that `get all` shows, as in kubectl.
_ALL = ("pods", "services", "deployments", "replicasets")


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


_WORDS: dict[str, KindInfo] = {
    word: info
    for info in KINDS
    for word in (
        info.resource,
        info.kind.lower(),
        *_SHORT.get(info.resource, ()),
        f"{info.resource}{_group(info)}",
        title_of(info),
    )
}


def kind_of(word: str) -> KindInfo:
    """Return the kind for a word.

    Raises:
        ConfigError: there is no such kind. The message suggests the most similar name, lists all kinds, and refers to
            kubectl for others.
    """
    found = _WORDS.get(word.lower())
    if found is None:
        near = difflib.get_close_matches(word.lower(), _WORDS, n=1)
        hint = f"; did you mean {near[0]!r}?" if near else "."
        known = ", ".join(info.resource for info in KINDS)
        raise ConfigError(f"qd does not know the kind {word!r}{hint} It knows {known}. Use kubectl for all others")
    return found


def short_names(info: KindInfo) -> Sequence[str]:
    """Return the short names of a kind."""
    return _SHORT.get(info.resource, ())


Target = tuple[KindInfo, str]


def targets(arguments: Sequence[str]) -> list[Target]:
    """Parse ``("deploy", "a", "b")``, ``("deploy/a", "svc/b")`` or ``("pods,svc",)`` into kinds and names. An empty
    name means all objects.

    Raises:
        ConfigError: the arguments have neither form.
    """
    if not arguments:
        raise ConfigError(f"give a kind: {', '.join(info.resource for info in KINDS)}")
    if any("/" in argument for argument in arguments):
        pairs = []
        for argument in arguments:
            word, separator, name = argument.partition("/")
            if not separator or not name:
                raise ConfigError(f"{argument!r}: if one argument is KIND/NAME, all must be")
            pairs.append((kind_of(word), name))
        return list(dict.fromkeys(pairs))
    words = [part for word in arguments[0].split(",") for part in (_ALL if word.lower() == "all" else (word,))]
    infos = list(dict.fromkeys(kind_of(word) for word in words))
    names = list(dict.fromkeys(arguments[1:])) or [""]
    return [(info, name) for info in infos for name in names]


class KindType(click.ParamType[str]):
    """The type of an argument that is a kind or KIND/NAME. Supports completion."""

    name = "kind"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Suggest kinds. After a kind or a slash, suggest the names of its objects."""
        from controlplane.cli.candidates import object_names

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
        from controlplane.cli.candidates import object_names

        if "/" in incomplete:
            return super().shell_complete(ctx, param, incomplete)
        pods = object_names(ctx, kind_of("pods"))
        return [CompletionItem(name) for name in [*pods, "deployment/", "replicaset/"] if name.startswith(incomplete)]
