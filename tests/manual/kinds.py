"""The page about the built-in kinds of the Kubernetes API."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api.kinds import BUILT_IN
from tests.manual.markdown import code, table


def page() -> Iterator[str]:
    yield "# Kinds"
    yield (
        "The API validates and stores all of these kinds. The control plane acts on most of them; the others are "
        "for programs that you run. Agents also "
        "[enforce NetworkPolicies](../operating/services.md#networkpolicies)."
    )
    yield table(
        ("API version", "kind", "short names", "namespaced", "effect"),
        sorted(
            (
                code(kind.api_version),
                kind.kind,
                code(*kind.short_names),
                "yes" if kind.namespaced else "no",
                "acted on" if kind.acted_on else "only stored",
            )
            for kind in BUILT_IN
        ),
    )
