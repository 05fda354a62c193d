"""The page about chaos experiments, faults and probes, from their own descriptions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from chaos.experiment.file import names, read
from chaos.experiment.needs import titled
from chaos.faults import REGISTRY
from chaos.judge.targets import TARGETS
from chaos.parameters import Parameter
from chaos.run.actions import ACTIONS, catalogue
from chaos.run.probes import PROBES
from tests.manual.markdown import code, prose, table


def _arguments(params: Mapping[str, Parameter]) -> str:
    return "<br>".join(f"`{name}`: {prose(one.doc)}" for name, one in params.items())


def _targets(experiment: str) -> str:
    return "; ".join(f"{one.number}, {one.statistic}, {one.limit_s:g} s" for one in TARGETS.get(experiment, ()))


def page() -> Iterator[str]:
    yield "# Experiments, faults and probes"
    yield "[Chaos experiments](../operating/chaos.md) explains how to run and write experiments."
    yield "## Experiments"
    yield (
        "`qd chaos describe NAME` shows the steps and budgets. Reports compare the measured times with the expected "
        "times of an idle machine, which have no effect on the verdict."
    )
    known = catalogue()
    yield table(
        ("experiment", "what happens", "expected times"),
        ((code(name), prose(titled(read(name, known))), _targets(name)) for name in names()),
    )
    yield "## Faults"
    yield "A fault is a function of the module `chaos.ctk.actions`. Write its name with underscores there."
    yield table(
        ("fault", "effect", "default target", "own arguments"),
        ((code(name), prose(one.doc), code(one.target), _arguments(one.params)) for name, one in REGISTRY.items()),
    )
    yield "## Other actions"
    others = {name: one for name, one in ACTIONS.items() if name.replace("_", "-") not in REGISTRY}
    yield table(
        ("action", "effect", "arguments"),
        ((code(name), prose(one.doc), _arguments(one.params)) for name, one in others.items()),
    )
    yield "## Probes"
    yield "A probe is a function of the module `chaos.ctk.probes`."
    yield table(
        ("probe", "result", "arguments"),
        ((code(name), prose(one.doc), _arguments(one.params)) for name, one in PROBES.items()),
    )
