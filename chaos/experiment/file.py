"""Reads an experiment file in Chaos Toolkit's format (YAML or JSON). An error names the place in the file.

Chaos Toolkit's own keys are title, description, tags, contributions, configuration, secrets, controls,
steady-state-hypothesis, method, rollbacks, runtime and extensions. Our settings are an extension named ``quarterdeck``
(:class:`ExperimentSettings`). The caller provides the existing actions and probes (:class:`Catalogue`). An error names
the file, the path of the field (``method[2].provider.func``) and the most similar existing name.

Every key is honoured or refused. Only a key that cannot change the outcome may be listed as ``ignored`` instead.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final

from chaos.cluster.machine_cluster import MACHINES_MAX
from chaos.cluster.selectors import check_labels, check_selector
from chaos.cluster.undo import JSON
from chaos.experiment.providers import ANSWER_FIELDS, Call, HttpCall, ProviderReader, is_own, without_values
from chaos.experiment.reader import ValueReader, near
from chaos.experiment.runtime import FREQUENCY_S_MIN, Strategies, read_runtime
from chaos.experiment.schedule import FaultChoice, FaultSchedule
from chaos.judge.alerts import ExpectedAlert
from chaos.judge.budgets import TrialBudgets
from chaos.judge.claims import CLAIMS
from chaos.parameters import Parameter
from chaos.workload.load import MACHINE_PARTS, PARTS
from chaos.workload.paths import PATH_PARTS
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import Section, nearest
from controlplane.kube.encoding.config_file import read_settings as read_file

__all__ = [
    "CHECK_PASSES",
    "RANDOM_FAULTS",
    "Activity",
    "Catalogue",
    "Experiment",
    "ExperimentSettings",
    "arguments_of",
    "names",
    "parse",
    "parse_schedule",
    "read",
]


@dataclass(frozen=True, slots=True)
class Catalogue:
    """The actions, probes and faults that an experiment may name.

    ``actions`` and ``probes`` map function -> argument -> declaration. ``faults`` maps each fault to its default
    selector, which is empty if the fault has no target. ``answers`` has the type of each probe's answer.
    """

    actions: Mapping[str, Mapping[str, Parameter]]
    probes: Mapping[str, Mapping[str, Parameter]]
    faults: Mapping[str, str]
    answers: Mapping[str, type]


# -- an experiment -----------------------------------------------------------------------------------------------------


#: Name of the action whose arguments are a schedule.
RANDOM_FAULTS: Final = "random_faults"
#: Name of the probe that runs a command of the user.
CHECK_PASSES: Final = "check_passes"
FOLDER: Final = Path(__file__).parents[1] / "experiments"
_FILE_BYTES_MAX: Final = 1024 * 1024
_DEPTH_MAX: Final = 32
_TOP: Final = (
    "version", "title", "description", "tags", "contributions", "configuration", "secrets", "controls", "runtime",
    "steady-state-hypothesis", "method", "rollbacks", "extensions",
)  # fmt: skip
_ACTIVITY: Final = ("type", "name", "provider", "pauses", "background", "tolerance", "controls", "ref")
_PROVIDER: Final = ("type", "module", "func", "arguments", "secrets")
_CHOICE: Final = ("fault", "weight", "target", "mode", "value", "for_s", "params", "optional")
_AIM: Final = ("target", "mode", "value")
_EVERY_S_MIN: Final = 0.01
_MODULES: Final = ("chaos.ctk.actions", "chaos.ctk.probes")
_SAFEGUARDS: Final = "chaosaddons.controls.safeguards"
_OTHER_CONTROL: Final = f"only {_SAFEGUARDS} at the top level is supported; remove this control, or use `chaos run`"


@dataclass(frozen=True, slots=True)
class Activity:
    """One action or probe. ``before_s`` and ``after_s`` are pauses before and after it. ``where`` is its path in the
    file.

    ``call`` is a request, a command or a function of the user. ``func`` is then the type of its provider.
    ``tolerance_call`` is a tolerance of the type ``probe``. ``every_s`` is the pause of a safeguard that repeats.
    """

    kind: str
    name: str
    func: str
    arguments: Mapping[str, JSON]
    where: str
    before_s: float = 0.0
    after_s: float = 0.0
    background: bool = False
    tolerance: JSON = None
    raw: Mapping[str, Any] = field(default_factory=dict)
    call: Call | None = None
    tolerance_call: Call | None = None
    every_s: float | None = None

    @property
    def is_safeguard(self) -> bool:
        return self.where.startswith("controls[")

    @property
    def runs_commands(self) -> bool:
        """Whether the activity runs a command or Python code of the user."""
        return self.func == CHECK_PASSES or bool(self.tolerance_call) or not isinstance(self.call, HttpCall | None)


@dataclass(frozen=True, slots=True)
class Experiment:
    """An experiment that was read from a file. ``schedule`` describes the random faults of the method. ``raw`` is the
    content of the file, for journals. ``ignored`` has the places of the keys without an effect."""

    name: str
    title: str
    description: str
    tags: tuple[str, ...]
    hypothesis: tuple[Activity, ...]
    method: tuple[Activity, ...]
    rollbacks: tuple[Activity, ...]
    schedule: FaultSchedule | None
    settings: ExperimentSettings
    raw: Mapping[str, Any]
    strategies: Strategies = field(default_factory=Strategies)
    safeguards: tuple[Activity, ...] = ()
    ignored: tuple[str, ...] = ()


def names() -> list[str]:
    """Return the names of the experiments that come with the program."""
    return sorted(path.stem for path in FOLDER.glob("*.yaml"))


def read(name_or_file: str, catalogue: Catalogue, *, allow_commands: bool = False) -> Experiment:
    """Read an experiment from a file, or one that comes with the program by its name. Reading runs and imports
    nothing. Without ``allow_commands``, an experiment with the user's own commands or Python code is refused.

    Raises:
        ConfigError: the experiment does not exist or is invalid; the message names the place and similar names.
    """
    path = FOLDER / f"{name_or_file}.yaml"
    if "/" in name_or_file or name_or_file.endswith((".yaml", ".yml", ".json")):
        path = Path(name_or_file)
    elif not path.is_file():
        near = nearest(name_or_file, names())
        raise ConfigError(
            f"no experiment {name_or_file!r}{f'; did you mean {near!r}?' if near else ''}; there are: "
            f"{', '.join(names())}; or give a file"
        )
    source = read_file(path, bytes_max=_FILE_BYTES_MAX)
    tags = {"tags": source.texts("tags")} if "tags" in source.values else {}
    return parse(source.values | tags, path.stem, str(path), catalogue, source, allow_commands=allow_commands)


def parse_schedule(arguments: Mapping[str, Any], catalogue: Catalogue) -> FaultSchedule:
    """Check the arguments of random faults. Raises ConfigError."""
    return _ExperimentReader(RANDOM_FAULTS, catalogue).schedule(arguments, "arguments")


def parse(
    raw: Any, name: str, file: str, catalogue: Catalogue, source: Section | None = None, *, allow_commands: bool = False
) -> Experiment:
    """Check everything that can be checked without a cluster, and return the experiment. Raises ConfigError, with the
    line in ``source``."""
    reader = _ExperimentReader(file, catalogue, source, allow_commands=allow_commands)
    top = reader.mapping(raw, "")
    if "schedule" in top:
        reader.refuse(
            "schedule", f"must be the action {RANDOM_FAULTS} of the method, so that Chaos Toolkit can run it too"
        )
    if "dry" in top:
        reader.refuse("dry", "use the option --dry-run instead")
    reader.keys(top, "", _TOP)
    reader.ignore(top, "", "version", "contributions")
    for key in ("title", "description", "method"):
        if key not in top:
            reader.refuse(key, "is missing")
    reader.configure(top.get("configuration") or {}, top.get("secrets") or {})
    hypothesis = reader.mapping(top.get("steady-state-hypothesis") or {}, "steady-state-hypothesis")
    reader.keys(hypothesis, "steady-state-hypothesis", ("title", "probes", "controls"))
    if hypothesis.get("controls"):
        reader.refuse("steady-state-hypothesis.controls", _OTHER_CONTROL)
    if "steady-state-hypothesis" in top and not hypothesis.get("probes"):
        reader.refuse("steady-state-hypothesis", "has no probes, so it checks nothing; add a probe, or remove it")
    reader.declared += reader.items(top["method"], "method")
    reader.declared += reader.items(hypothesis.get("probes"), "steady-state-hypothesis.probes")
    method = reader.activities(top["method"], "method")
    found = Experiment(
        name=name,
        title=reader.text(reader.configured(top["title"], "title"), "title"),
        description=reader.text(top["description"], "description"),
        tags=tuple(reader.text(tag, f"tags[{n}]") for n, tag in enumerate(reader.items(top.get("tags"), "tags"))),
        hypothesis=reader.activities(hypothesis.get("probes"), "steady-state-hypothesis.probes", tolerance=True),
        method=method,
        rollbacks=reader.activities(top.get("rollbacks"), "rollbacks"),
        schedule=reader.schedule_of(method),
        settings=read_settings(reader, top.get("extensions") or []),
        safeguards=tuple(reader.safeguards(top.get("controls") or [])),
        raw=top | ({"secrets": without_values(top["secrets"])} if top.get("secrets") else {}),
    )
    if not found.method:
        reader.refuse("method", "is empty: there is nothing to do")
    activities = (*found.hypothesis, *method, *found.rollbacks, *found.safeguards)
    if not any(one.call or one.tolerance_call for one in activities):
        reader.ignore(top, "", "secrets")
    if not found.hypothesis and found.settings.budgets.get("steady_gap_s") is not None:
        reader.refuse("steady-state-hypothesis", "is missing, so nothing would check the budget steady_gap_s")
    for probe in found.hypothesis:
        reader.ignore(probe.raw, probe.where, "background")
    strategies = read_runtime(reader, top.get("runtime"), runs_commands=any(one.runs_commands for one in activities))
    if not found.hypothesis and "during" in strategies.moments:
        reader.refuse("runtime.hypothesis", "has no probes to ask; add a steady-state-hypothesis")
    return replace(found, strategies=strategies, ignored=tuple(dict.fromkeys(reader.ignored)))


class _ExperimentReader(ProviderReader):
    """Reads the parts of an experiment."""

    def __init__(
        self, file: str, catalogue: Catalogue, source: Section | None = None, *, allow_commands: bool = False
    ) -> None:
        super().__init__(file, source, allow_commands=allow_commands)
        self._catalogue = catalogue
        #: The activities that ``ref`` may name, as they are written.
        self.declared: list[Any] = []

    def safeguards(self, controls: Any) -> Iterator[Activity]:
        """Read the probes of the controls. Any other control is refused, because its code could end or change a run."""
        for n, item in enumerate(self.items(controls, "controls")):
            where = f"controls[{n}]"
            control = self.section(item, where, ("name", "provider", "scope", "automatic"))
            provider = self.mapping(control.get("provider"), f"{where}.provider")
            if (provider.get("type"), provider.get("module")) != ("python", _SAFEGUARDS):
                self.refuse(where, _OTHER_CONTROL)
            if control.get("scope") not in (None, "before"):
                self.refuse(f"{where}.scope", "would turn the safeguards off; remove it")
            self.keys(provider, f"{where}.provider", ("type", "module", "arguments"))
            where += ".provider.arguments"
            probes = self.section(provider.get("arguments"), where, ("probes",)).get("probes")
            if not probes:
                self.refuse(f"{where}.probes", "is missing")
            yield from self.activities(probes, f"{where}.probes", tolerance=True)

    def _referenced(self, raw: Mapping[str, Any], where: str) -> dict[str, Any]:
        """Resolve ``ref``. As in Chaos Toolkit, the tolerance and ``background`` are not inherited."""
        own = ("ref", "tolerance", "background", "frequency")
        self.keys(raw, where, own)
        named = {str(one["name"]): one for one in self.declared if isinstance(one, dict) and "name" in one}
        found = named[self.one_of(raw["ref"], f"{where}.ref", named)]
        return {key: item for key, item in found.items() if key not in own} | dict(raw)

    def activities(self, value: Any, where: str, *, tolerance: bool = False) -> tuple[Activity, ...]:
        return tuple(
            self.activity(item, f"{where}[{n}]", tolerance=tolerance) for n, item in enumerate(self.items(value, where))
        )

    def activity(self, value: Any, where: str, *, tolerance: bool) -> Activity:
        raw = self.mapping(value, where)
        self.keys(raw, where, (*_ACTIVITY, "frequency") if where.startswith("controls") else _ACTIVITY)
        if "ref" in raw:
            raw = self._referenced(raw, where)
        if raw.get("controls"):
            self.refuse(f"{where}.controls", _OTHER_CONTROL)
        kind = raw.get("type")
        if kind not in ("action", "probe"):
            self.refuse(f"{where}.type", f"{kind!r}: must be action or probe")
        if tolerance and raw.get("tolerance") is None:
            self.refuse(f"{where}.tolerance", "is missing: a probe of the steady state needs the expected answer")
        provider = self.mapping(raw.get("provider"), f"{where}.provider")
        call = None if is_own(provider) else self.call(provider, f"{where}.provider")
        func, arguments = (provider["type"], {}) if call else self._own_function(provider, f"{where}.provider")
        if not call and provider["module"] == _MODULES[0]:
            if tolerance or (func == RANDOM_FAULTS and not where.startswith("method")):
                self.refuse(f"{where}.provider.func", f"the action {func} belongs in the method")
            if raw.get("tolerance") is not None:
                self.refuse(f"{where}.tolerance", f"the action {func} has no answer to check; use a probe")
        every_s = raw.get("frequency")
        shape = ANSWER_FIELDS.get(func) if call else self._catalogue.answers.get(func)
        expected, tolerance_call = self.tolerance(raw.get("tolerance"), f"{where}.tolerance", shape)
        pauses = self.mapping(self.configured(raw.get("pauses") or {}, f"{where}.pauses"), f"{where}.pauses")
        self.keys(pauses, f"{where}.pauses", ("before", "after"))
        return Activity(
            kind=str(kind),
            name=self.text(raw.get("name"), f"{where}.name"),
            func=func,
            arguments=arguments,
            where=where,
            before_s=self.number(pauses.get("before", 0), f"{where}.pauses.before"),
            after_s=self.number(pauses.get("after", 0), f"{where}.pauses.after"),
            background=self.yes_or_no(raw.get("background", False), f"{where}.background"),
            tolerance=expected,
            raw=raw,
            call=call,
            tolerance_call=tolerance_call,
            every_s=self.number(every_s, f"{where}.frequency", FREQUENCY_S_MIN) if every_s else None,
        )

    def _own_function(self, provider: dict[str, Any], where: str) -> tuple[str, dict[str, JSON]]:
        """Return the name and the arguments of one of our actions or probes."""
        self.keys(provider, where, _PROVIDER)
        self.ignore(provider, where, "secrets")
        if provider["module"] not in _MODULES:
            self.refuse(f"{where}.module", f"{provider['module']!r}: must be {' or '.join(_MODULES)}")
        func = self.text(provider.get("func"), f"{where}.func")
        known = self._catalogue.actions if provider["module"] == _MODULES[0] else self._catalogue.probes
        if func not in known:
            if func in self._catalogue.actions or func in self._catalogue.probes:
                self.refuse(f"{where}.module", f"{func} is in {_MODULES[func in self._catalogue.probes]}")
            self.refuse(f"{where}.func", f"{func!r}: unknown{near(func, known)}")
        arguments = self._arguments(provider.get("arguments") or {}, func, known[func], f"{where}.arguments")
        if "labels" in arguments:
            target = arguments.get("target") or self._catalogue.faults[func.replace("_", "-")]
            self._labels(str(target), arguments["labels"], f"{where}.arguments.labels")
        if func == CHECK_PASSES:
            self.require_permission(f"{where}.func", f"{func} runs a command")
        if func == "promql":
            self._url(arguments, f"{where}.arguments")
        return func, arguments

    def _arguments(self, value: Any, func: str, known: Mapping[str, Parameter], where: str) -> dict[str, JSON]:
        """Check arguments against the declared parameters, and return the values to use."""
        written = {key: self._substituted(item, f"{where}.{key}") for key, item in self.mapping(value, where).items()}
        self._refuse_settings(written, where, known)
        for key in written:
            if key not in known:
                self.refuse(f"{where}.{key}", f"{func} has no such argument{near(key, known)}")
        arguments = {
            key: self._argument(item, known[key], f"{where}.{key}") for key, item in arguments_of(written).items()
        }
        for key, parameter in known.items():
            if parameter.is_required and key not in arguments:
                self.refuse(f"{where}.{key}", f"is missing: {parameter.doc}")
        if "target" in arguments:
            self._selector(arguments["target"], f"{where}.target")
        mode, count = arguments.get("mode"), arguments.get("value", 0)
        if mode in ("fixed-percent", "random-max-percent"):
            self.whole(count, f"{where}.value", 1, 100)
        elif mode == "fixed" and not count:
            self.refuse(f"{where}.value", "must be the number of victims, at least 1")
        elif mode != "fixed" and count:
            self.refuse(f"{where}.value", "needs the mode fixed, fixed-percent or random-max-percent")
        return arguments

    def _argument(self, value: Any, parameter: Parameter, where: str) -> Any:
        try:
            return parameter.read(value)
        except ConfigError as error:
            return self.refuse(where, str(error) if isinstance(value, list | dict) else f"{value!r:.80}: {error}")

    def keys(self, value: Mapping[str, Any], where: str, allowed: Iterable[str]) -> None:
        self._refuse_settings(value, where, allowed)
        super().keys(value, where, allowed)

    def _refuse_settings(self, value: Mapping[str, Any], where: str, allowed: Iterable[str]) -> None:
        """Refuse a setting of our extension that is written elsewhere, and say where it belongs."""
        for key in value:
            setting = next((one for one in _SETTINGS[1:] if one.replace("-", "_") == key.replace("-", "_")), None)
            if setting and key not in allowed and setting not in allowed:
                place = f"`extensions: [{{name: quarterdeck, {setting}: …}}]`"
                self.refuse(f"{where}.{key}".lstrip("."), f"is a setting of the experiment, and belongs in {place}")

    def _selector(self, value: Any, where: str) -> None:
        try:
            check_selector(str(value))
        except ConfigError as error:
            self.refuse(where, str(error))

    def _labels(self, target: str, labels: Any, where: str) -> None:
        try:
            check_labels(target, labels)
        except ConfigError as error:
            self.refuse(where, str(error))

    def _substituted(self, value: Any, where: str) -> Any:
        match = re.fullmatch(r"\$\{(\w+)\}", str(value))
        if match and match[1] not in self._configuration:
            self.refuse(where, f"{value}: not defined in configuration{near(match[1], self._configuration)}")
        return self.configured(value, where)

    def schedule_of(self, method: Iterable[Activity]) -> FaultSchedule | None:
        found = [activity for activity in method if activity.func == RANDOM_FAULTS]
        if len(found) > 1:
            self.refuse(
                found[1].where,
                f"is the second {RANDOM_FAULTS}, but only one is allowed: put all faults into one schedule",
            )
        return self.schedule(found[0].arguments, f"{found[0].where}.provider.arguments") if found else None

    def schedule(self, raw: Mapping[str, Any], where: str) -> FaultSchedule:
        for key in ("duration_s", "faults"):
            if key not in raw:
                self.refuse(f"{where}.{key}", "is missing")
        schedule = FaultSchedule(
            duration_s=self.number(raw["duration_s"], f"{where}.duration_s", 1.0),
            every_s=self.bounds(raw.get("every_s", [2, 6]), f"{where}.every_s"),
            at_most=self.whole(raw.get("at_most", 1), f"{where}.at_most", 1, 10),
            faults=[
                self.choice(item, f"{where}.faults[{n}]")
                for n, item in enumerate(self.items(raw["faults"], f"{where}.faults"))
            ],
        )
        self.number(schedule.every_s[1], f"{where}.every_s", _EVERY_S_MIN)
        if not any(choice.weight for choice in schedule.faults):
            self.refuse(f"{where}.faults", "needs a fault with a weight above 0")
        return schedule

    def choice(self, value: Any, where: str) -> FaultChoice:
        raw = self.mapping(value, where)
        self.keys(raw, where, _CHOICE)
        fault = self.text(raw.get("fault"), f"{where}.fault")
        if fault not in self._catalogue.faults:
            self.refuse(f"{where}.fault", f"{fault!r}: unknown{near(fault, self._catalogue.faults)}")
        known = self._catalogue.actions[fault.replace("-", "_")]
        aiming = {name: one for name, one in known.items() if name in _AIM}
        aim = self._arguments({name: raw[name] for name in _AIM if raw.get(name)}, fault, aiming, where)
        target = aim.get("target", self._catalogue.faults[fault])
        params = self._arguments(raw.get("params") or {}, fault, known, f"{where}.params")
        if "labels" in params:
            self._labels(str(params.get("target", target)), params["labels"], f"{where}.params.labels")
        if "for_s" in params:
            self.refuse(f"{where}.params.for_s", "belongs beside `fault`")
        return FaultChoice(
            fault=fault,
            weight=self.number(raw.get("weight", 1), f"{where}.weight", 0.0, 1000.0),
            target=target,
            mode=aim.get("mode"),
            value=aim.get("value", 0),
            for_s=self.bounds(raw.get("for_s", [1, 3]), f"{where}.for_s"),
            params=params,
            optional=self.yes_or_no(raw.get("optional", False), f"{where}.optional"),
        )


_NUMBER = re.compile(r"-?(0|[1-9]\d{0,14})(\.\d{1,15})?")


def arguments_of(written: Mapping[str, JSON]) -> dict[str, JSON]:
    """Normalize arguments as `chaos init` writes them: leave out null values, and convert quoted numbers to numbers."""
    return {
        name: json.loads(value) if isinstance(value, str) and _NUMBER.fullmatch(value) else value
        for name, value in written.items()
        if value is not None
    }


# -- our extension -----------------------------------------------------------------------------------------------------


_BUDGETS: Final = tuple(one.name for one in fields(TrialBudgets))
_BUDGET_MAX: Final = 1e9
_SETTINGS: Final = (
    "name", "budgets", "workload", "proves", "allow-quorum-loss", "repeatable", "steady_s", "store", "replicas_min",
    "nodes_min", "machines", "cores_min", "provokes", "alerts",
)  # fmt: skip
#: The settings by which our extension is recognized, whatever its name is.
_ONLY_OURS: Final = frozenset({"budgets", "allow-quorum-loss", "steady_s", "proves", "provokes"})


@dataclass(frozen=True, slots=True)
class ExperimentSettings:
    """The settings in the ``quarterdeck`` extension.

    Attributes:
        budgets: limits for the verdict.
        workload: parts of the load.
        allow_quorum_loss: whether faults may cost the quorum.
        repeatable: whether the experiment can be repeated under one load.
        store: the store that the experiment needs; empty means any.
        proves: coincidences that the experiment claims (see ``claims``). A trial that lacks proof of one of them is
            INCONCLUSIVE.
        machines: the number of test machines that the experiment creates. 0: it uses the running cluster.
        app: the fault and the subject of a trial of ``qd chaos app``, for its ``begin`` mark. Files cannot set it.
        cores_min: the cores that the experiment needs to meet its budgets. With fewer, it runs after a warning.
        provokes: regular expressions for the tracebacks and internal errors that the faults are meant to cause. Any
            other one in the log of a process fails the run.
        alerts: the alerts that must or may fire in a run with Prometheus.
    """

    budgets: Mapping[str, JSON] = field(default_factory=dict)
    workload: tuple[str, ...] = ("kv", "watch", "http", "plain")
    allow_quorum_loss: bool = False
    repeatable: bool = True
    steady_s: float = 2.0
    store: str = ""
    replicas_min: int = 1
    nodes_min: int = 1
    proves: tuple[str, ...] = ()
    machines: int = 0
    app: Mapping[str, str] = field(default_factory=dict)
    cores_min: int = 1
    provokes: tuple[str, ...] = ()
    alerts: tuple[ExpectedAlert, ...] = ()


def _our_extension(reader: ValueReader, value: Any) -> tuple[str, dict[str, Any]]:
    """Return the place and the content of our extension, or empty values."""
    found: tuple[str, dict[str, Any]] = ("", {})
    for n, item in enumerate(reader.items(value, "extensions")):
        where = f"extensions[{n}]"
        raw = reader.mapping(item, where)
        if raw.get("name") == "quarterdeck" and not found[0]:
            found = where, raw
        elif raw.keys() & _ONLY_OURS or nearest(str(raw.get("name", "quarterdeck")), ["quarterdeck"]):
            reader.refuse(where, "these settings must be in a single extension with `name: quarterdeck`")
        else:
            reader.ignored.append(where)
    return found


def _expected_alert(reader: ValueReader, value: Any, where: str) -> ExpectedAlert:
    raw = reader.mapping(value, where)
    reader.keys(raw, where, ("alert", "labels", "optional"))
    labels = reader.mapping(raw.get("labels") or {}, f"{where}.labels")
    return ExpectedAlert(
        reader.text(raw.get("alert"), f"{where}.alert"),
        {key: reader.text(text, f"{where}.labels.{key}") for key, text in labels.items()},
        reader.yes_or_no(raw.get("optional", False), f"{where}.optional"),
    )


def read_settings(reader: ValueReader, value: Any) -> ExperimentSettings:
    """Read the settings from an experiment's ``extensions``. Return the defaults if there is no ``quarterdeck``
    extension.

    Raises:
        ConfigError: a field or a value is invalid; the message names the place.
    """
    where, raw = _our_extension(reader, value)
    reader.keys(raw, where, _SETTINGS)
    budgets = reader.mapping(raw.get("budgets") or {}, f"{where}.budgets")
    reader.keys(budgets, f"{where}.budgets", _BUDGETS)
    try:
        TrialBudgets.of(budgets)
    except ConfigError as error:
        reader.refuse(f"{where}.budgets", str(error))
    for name, limit in budgets.items():
        if not isinstance(limit, bool | None):
            reader.number(limit, f"{where}.budgets.{name}", 0, _BUDGET_MAX)
    workload = tuple(str(part) for part in reader.items(raw.get("workload"), f"{where}.workload"))
    for part in workload:
        if part not in PARTS:
            reader.refuse(f"{where}.workload", f"{part!r}: unknown{near(part, PARTS)}")
    proves = tuple(str(claim) for claim in reader.items(raw.get("proves"), f"{where}.proves"))
    for claim in proves:
        if claim not in CLAIMS:
            reader.refuse(f"{where}.proves", f"{claim!r}: unknown{near(claim, CLAIMS)}")
    patterns = reader.items(raw.get("provokes"), f"{where}.provokes")
    provokes = tuple(reader.pattern(one, f"{where}.provokes[{n}]") for n, one in enumerate(patterns))
    store = raw.get("store", "")
    if store not in ("", "embedded", "etcd"):
        reader.refuse(f"{where}.store", f"{store!r}: must be embedded or etcd")
    machines = reader.whole(raw.get("machines", 0), f"{where}.machines", 0, MACHINES_MAX)
    for part in workload:
        if machines and part not in MACHINE_PARTS:
            reader.refuse(f"{where}.workload", f"{part!r}: test machines have only {', '.join(MACHINE_PARTS)}")
        if not machines and part in {*PATH_PARTS, "fleet"}:
            reader.refuse(f"{where}.workload", f"{part!r}: needs test machines; add `machines: 3`")
    alerts = reader.items(raw.get("alerts"), f"{where}.alerts")
    return ExperimentSettings(
        alerts=tuple(_expected_alert(reader, item, f"{where}.alerts[{n}]") for n, item in enumerate(alerts)),
        budgets=budgets,
        machines=machines,
        workload=workload or (("kv", "watch", "paths") if machines else ExperimentSettings().workload),
        allow_quorum_loss=reader.yes_or_no(raw.get("allow-quorum-loss", False), f"{where}.allow-quorum-loss"),
        repeatable=reader.yes_or_no(raw.get("repeatable", True), f"{where}.repeatable"),
        steady_s=reader.number(raw.get("steady_s", 2), f"{where}.steady_s", 0.5, 600.0),
        store=str(store),
        proves=proves,
        provokes=provokes,
        replicas_min=reader.whole(raw.get("replicas_min", 1), f"{where}.replicas_min", 1, 9),
        nodes_min=reader.whole(raw.get("nodes_min", 1), f"{where}.nodes_min", 0, 200),
        cores_min=reader.whole(raw.get("cores_min", 1), f"{where}.cores_min", 1, 1024),
    )
