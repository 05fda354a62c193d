"""Scenarios: what a user and the simulated pods do while an operator runs. Reads scenario files."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_seconds
from controlplane.kube.encoding.config_file import Section, nearest, read_settings
from controlplane.kube.errors import ApiError
from controlplane.kube.selector_text import parse_label_selector
from controlplane.testing.operators.manifests import Manifest, checked_manifests, read_manifests, reference_to

__all__ = [
    "Manifest",
    "Scenario",
    "ScenarioCondition",
    "ScenarioStep",
    "apply_step",
    "read_scenario",
    "reference_to",
    "seconds_of",
]

_STEPS_MAX: Final = 100
_ACTIONS: Final = ("apply", "patch", "delete", "wait", "pods", "advance")
_POD_ACTIONS: Final = ("succeed", "fail", "run", "crash", "ready", "unready")
_DURATION_S_MAX: Final = 86_400
_REFERENCE: Final = re.compile(r"[A-Za-z][\w.-]*/[^/\s]+")


@dataclass(frozen=True, slots=True)
class ScenarioCondition:
    """Something to wait for or to check. Only one of ``object``, ``seconds`` and ``command`` is set.

    Attributes:
        object: ``Kind/name``. It must have the values of ``has``, or must not exist if ``has`` is None.
        command: a shell command that must succeed.
    """

    object: str = ""
    namespace: str = ""
    has: Manifest | None = None
    seconds: float = 0.0
    command: str = ""


@dataclass(frozen=True, slots=True)
class ScenarioStep:
    """An action, with the conditions that the scenario waits for after it.

    Attributes:
        action: ``apply``, ``patch``, ``delete``, ``pods`` or ``advance``.
        target: ``Kind/name``, or a label selector for ``pods``.
        values: the arguments of the action.
    """

    action: str
    target: str
    namespace: str = ""
    values: dict[str, Any] = field(default_factory=dict)
    waits: tuple[ScenarioCondition, ...] = ()

    def __str__(self) -> str:
        if self.action == "pods":
            return f"pods {self.target or '(all)'} {self.values.get('do') or 'answer exec'}"
        return f"{self.action} {self.target}"


@dataclass(frozen=True, slots=True)
class Scenario:
    """Steps, numbered from 1. Step 0 is the start of the operator.

    Attributes:
        checks: conditions for the end of the scenario.
        ignore: patterns of objects and fields that are not compared.
        first_new_step: earlier steps also belong to another scenario, which tries their faults.
        is_guess: the scenario is made up, and is left out if the API refuses one of its steps.
    """

    name: str
    steps: tuple[ScenarioStep, ...]
    checks: tuple[ScenarioCondition, ...] = ()
    ignore: tuple[str, ...] = ()
    first_new_step: int = 0
    is_guess: bool = False

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> Scenario:
        """Undo ``dataclasses.asdict``."""
        steps = (
            ScenarioStep(**one | {"waits": tuple(ScenarioCondition(**wait) for wait in one["waits"])})
            for one in values["steps"]
        )
        checks = (ScenarioCondition(**one) for one in values["checks"])
        return cls(**values | {"steps": tuple(steps), "checks": tuple(checks), "ignore": tuple(values["ignore"])})

    def describe_step(self, number: int) -> str:
        return f"step {number} ({self.steps[number - 1]})" if number else "the operator's start"


def seconds_of(text: str) -> float:
    """Parse a duration such as ``90s``, ``1m30s`` or ``0.5``. Raises ValueError."""
    with suppress(ValueError):
        if (seconds := parse_seconds(text.lower())) <= _DURATION_S_MAX:
            return seconds
    raise ValueError(f"{text[:40]!r} is not a duration of at most a day, such as 30s or 10m")


def apply_step(manifests: list[Manifest]) -> ScenarioStep:
    return ScenarioStep("apply", ", ".join(map(reference_to, manifests)), values={"manifests": manifests})


# -- scenario files ---------------------------------------------------------------------------------------------------


def read_scenario(file: Path) -> Scenario:
    """Read a scenario file. Raises ConfigError with the file and the line."""
    settings = read_settings(file)
    if "apiVersion" in settings:
        raise ConfigError(f"{file}: this is a Kubernetes object, not a scenario; pass it with --sample")
    settings.only("steps", "checks", "ignore").require("steps")
    sections = settings.sections("steps")
    if not 1 <= len(sections) <= _STEPS_MAX:
        raise settings.invalid(f"want 1 to {_STEPS_MAX} steps", "steps")
    groups: list[tuple[ScenarioStep, list[ScenarioCondition]]] = []
    for section in sections:
        if (action := _action(section)) != "wait":
            groups.append((_step(section, action, file.parent), []))
        elif groups:
            groups[-1][1].append(_wait(section))
        else:
            raise section.invalid("a scenario cannot begin with wait; it starts when the operator is ready")
    steps = tuple(
        ScenarioStep(step.action, step.target, step.namespace, step.values, tuple(waits)) for step, waits in groups
    )
    checks = tuple(map(_check, settings.sections("checks")))
    return Scenario(re.sub(r"[^\w.-]", "-", file.stem), steps, checks, tuple(settings.texts("ignore")))


def _action(section: Section) -> str:
    found = [key for key in section if key in _ACTIONS]
    if len(found) == 1:
        return found[0]
    near = None if found else nearest(next(iter(section), ""), _ACTIONS)
    advice = f"did you mean {near!r}?" if near else "begin each step with '- '"
    raise section.invalid(f"a step needs exactly one of {', '.join(_ACTIONS)}; {advice}")


def _step(section: Section, action: str, folder: Path) -> ScenarioStep:
    match action:
        case "apply":
            return apply_step(_applied(section.only("apply").require("apply"), folder))
        case "patch":
            section.only("patch", "namespace", "with").require("with")
            patch = section.values["with"]
            if not isinstance(patch, dict | list):
                raise section.invalid("want a merge patch (a mapping) or a JSON patch (a list)", "with")
            return ScenarioStep(action, _reference(section, action), section.text("namespace"), {"patch": patch})
        case "delete":
            return ScenarioStep(
                action, _reference(section.only("delete", "namespace"), action), section.text("namespace")
            )
        case "advance":
            seconds = _seconds(section.only("advance").require("advance"), action)
            return ScenarioStep(action, section.text(action), values={"seconds": seconds})
    return _pods(section)


def _applied(section: Section, folder: Path) -> list[Manifest]:
    given = section.values["apply"]
    found: list[Manifest] = []
    try:
        for one in given if isinstance(given, list) else [given]:
            found += read_manifests(folder / one) if isinstance(one, str) else checked_manifests([one], "inline")
    except ConfigError as error:
        raise section.invalid(str(error), "apply") from None
    if not found:
        raise section.invalid("want a file or an object", "apply")
    return found


def _pods(section: Section) -> ScenarioStep:
    selector = section.text("pods")
    try:
        parse_label_selector(selector)
    except ApiError as error:
        raise section.invalid(f"want a label selector such as app=web: {error.message}", "pods") from None
    values: dict[str, Any] = {"container": section.text("container")}
    if "exec" in section:
        section.only("pods", "namespace", "container", "exec", "stdout", "stderr", "exit_code")
        values |= {name: section.text(name) for name in ("exec", "stdout", "stderr")}
    else:
        section.only("pods", "namespace", "container", "do", "exec", "after", "exit_code").require("do")
        if section.text("do") not in _POD_ACTIONS:
            raise section.invalid(f"want one of {', '.join(_POD_ACTIONS)}", "do")
        values |= {"do": section.text("do"), "after_s": _seconds(section, "after")}
    values["exit_code"] = section.integer("exit_code", {"fail": 1, "crash": 137}.get(values.get("do", ""), 0))
    if not 0 <= values["exit_code"] <= 255:
        raise section.invalid("want 0 to 255", "exit_code")
    return ScenarioStep("pods", selector, section.text("namespace"), values)


def _wait(section: Section) -> ScenarioCondition:
    section.require("wait")
    if "/" not in section.text("wait"):
        return ScenarioCondition(seconds=_seconds(section.only("wait"), "wait"))
    return _about_object(section.only("wait", "namespace", "until"), "wait", "until")


def _check(section: Section) -> ScenarioCondition:
    if "run" in section:
        return ScenarioCondition(command=section.only("run").require("run").text("run"))
    return _about_object(section.only("object", "namespace", "is", "run"), "object", "is")


def _about_object(section: Section, name: str, state: str) -> ScenarioCondition:
    wanted = section.values.get(state, {})
    if wanted != "gone" and not isinstance(wanted, dict):
        raise section.invalid("want 'gone', or fields such as {status: {phase: Ready}}", state)
    return ScenarioCondition(_reference(section, name), section.text("namespace"), None if wanted == "gone" else wanted)


def _reference(section: Section, key: str) -> str:
    if not _REFERENCE.fullmatch(text := section.text(key).strip()):
        raise section.invalid("want Kind/name, such as Deployment/web", key)
    return text


def _seconds(section: Section, key: str) -> float:
    try:
        return seconds_of(section.text(key, "0"))
    except ValueError as error:
        raise section.invalid(str(error), key) from None
