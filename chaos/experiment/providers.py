"""Reads the user's own activities: Chaos Toolkit's providers ``http``, ``process`` and ``python``, their tolerances,
and the configuration and secrets that ``${name}`` refers to. Reading runs and imports nothing."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from typing import Any, Final

from chaos.cluster.undo import JSON
from chaos.experiment.reader import ValueReader, near
from chaos.experiment.tolerance import AnswerShape, json_path, why_unfit
from chaos.judge.urls import shown_url
from chaos.workload.url_client import checked_url
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import Section
from controlplane.kube.encoding.json_path import JsonPathError

__all__ = [
    "ANSWER_FIELDS",
    "Call",
    "HttpCall",
    "ProcessCall",
    "ProviderReader",
    "PythonCall",
    "is_json",
    "is_own",
    "without_values",
]

#: Chaos Toolkit waits for ever if an activity has no timeout. That would keep a fault in force.
_TIMEOUT_S: Final = 60.0
_RETRIES_MAX: Final = 100
_COMPUTED: Final = "a value of the type probe works only with `chaos run`"
#: The fields of the answers of providers.
ANSWER_FIELDS: Final = {"http": ("status", "headers", "body"), "process": ("status", "stdout", "stderr")}
_FIELDS: Final = {
    "http": ("url", "method", "headers", "arguments", "timeout", "verify_tls", "max_retries"),
    "process": ("path", "arguments", "timeout"),
    "python": ("module", "func", "arguments", "timeout"),
}
#: The fields of each type of tolerance. The first one is required.
_TOLERANCES: Final = {
    "range": ("range", "target"),
    "regex": ("pattern", "target"),
    "jsonpath": ("path", "target", "expect", "count"),
    "probe": ("provider", "name"),
}
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONVERSIONS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "str": str,
    "string": str,
    "int": int,
    "integer": int,
    "float": float,
    "number": float,
    "bool": lambda value: str(value).lower() in ("1", "true", "yes"),
    "json": lambda value: json.loads(value) if isinstance(value, str) else value,
}


@dataclass(frozen=True, slots=True)
class HttpCall:
    """An HTTP request. In every call, ``says`` describes it as written, so without the values of secrets.

    Attributes:
        timeouts_s: for the connection, and for each read.
        verify_tls: whether the certificate is verified, or the file of the authorities that may have signed it.
    """

    says: str
    url: str = field(repr=False)
    method: str
    headers: Mapping[str, str] = field(repr=False)
    arguments: JSON = field(repr=False)
    timeouts_s: tuple[float, float]
    verify_tls: bool | str
    max_retries: int


@dataclass(frozen=True, slots=True)
class ProcessCall:
    """A command."""

    says: str
    words: tuple[str, ...] = field(repr=False)
    timeout_s: float


@dataclass(frozen=True, slots=True)
class PythonCall:
    """A function of a module in ``folder`` or of an installed one. The function gets each of ``offered`` for which it
    has a parameter."""

    says: str
    folder: str
    module: str
    func: str
    arguments: Mapping[str, JSON] = field(repr=False)
    offered: Mapping[str, JSON] = field(repr=False)
    timeout_s: float


Call = HttpCall | ProcessCall | PythonCall


def is_own(provider: Mapping[str, Any]) -> bool:
    """Report whether a provider names a module of this program."""
    return provider.get("type") == "python" and str(provider.get("module")).startswith("chaos.")


def without_values(secrets: Any) -> Any:
    """Return the ``secrets`` of an experiment for its records: only their names, and the variables that hold them."""
    if not isinstance(secrets, dict):
        return "…"
    kept = ("type", "key", "env_var_type") if secrets.get("type") == "env" else ()
    return {name: value if name in kept else without_values(value) for name, value in secrets.items()}


class ProviderReader(ValueReader):
    """Reads providers and tolerances. Without ``allow_commands``, it refuses commands and Python code."""

    def __init__(self, file: str, source: Section | None, *, allow_commands: bool) -> None:
        super().__init__(file, source)
        self._allow_commands = allow_commands
        self._folder = Path(file).absolute().parent
        self._configuration: dict[str, Any] = {}
        self._written_secrets: Any = {}
        self._computed: list[str] = []

    def configure(self, configuration: Any, secrets: Any) -> None:
        """Read the configuration. The secrets are read only if an activity of the user could need them."""
        self._configuration = self._variables(configuration, "configuration")
        self._written_secrets = secrets
        self._computed = [
            name for name, item in self._configuration.items() if isinstance(item, dict) and item.get("type") == "probe"
        ]
        self.ignore(self._configuration, "configuration", *self._computed)  # any use of them is refused

    def configured(self, value: Any, where: str) -> Any:
        """Replace ``${name}`` in a value that reports show, and that therefore must not use a secret."""
        names = re.findall(r"\$\{(\w+)\}", str(value))
        for name in names:
            if name in self._computed:
                self.refuse(f"configuration.{name}", _COMPUTED)
            if name not in self._configuration and any(name in scope for scope in self._secrets().values()):
                self.refuse(where, f"reports would show the secret {name}; use a value of configuration")
        return _filled(value, self._configuration) if names else value

    def require_permission(self, where: str, what: str) -> None:
        """Refuse an activity that runs code, unless the user has allowed that."""
        if not self._allow_commands:
            self.refuse(where, f"{what} on this machine with your rights; if you trust the file, add --allow-commands")

    def call(self, provider: Mapping[str, Any], where: str) -> Call:
        """Read a provider that is not one of our own functions."""
        kind = str(provider.get("type"))
        if kind not in _FIELDS:
            self.refuse(f"{where}.type", f"{provider.get('type')!r}: must be python, http or process")
        self.keys(provider, where, ("type", *_FIELDS[kind], "secrets"))
        if self._computed:
            self.refuse(f"configuration.{self._computed[0]}", _COMPUTED)
        secrets = self._secrets()
        values = {name: value for scope in reversed(secrets.values()) for name, value in scope.items()}
        filled = _filled(
            {key: item for key, item in provider.items() if item is not None}, values | self._configuration
        )
        if kind == "http":
            return self._http(filled, str(provider.get("url")), where)
        timeout_s = self._seconds(filled.get("timeout", _TIMEOUT_S), f"{where}.timeout")
        if kind == "process":
            says = f"run {provider.get('path')} {provider.get('arguments') or ''}".rstrip()
            return ProcessCall(says, self._words(filled, where), timeout_s)
        module, func = (self.text(filled.get(key), f"{where}.{key}") for key in ("module", "func"))
        self.require_permission(f"{where}.module", f"{module!r} is not part of Quarterdeck, and would run")
        offered = {"configuration": self._configuration}
        if "secrets" in filled:
            scopes = [secrets.get(str(scope), {}) for scope in self.items(filled["secrets"], f"{where}.secrets")]
            offered["secrets"] = {name: value for scope in scopes for name, value in scope.items()}
        arguments = self.mapping(filled.get("arguments", {}), f"{where}.arguments")
        return PythonCall(f"call {module}.{func}", str(self._folder), module, func, arguments, offered, timeout_s)

    def tolerance(self, value: Any, where: str, shape: AnswerShape) -> tuple[JSON, Call | None]:
        """Return a tolerance for answers of this shape, and its call if it has the type ``probe``."""
        found, call = self._tolerance(value, where)
        if value is None or call is not None:
            return found, call
        if found is None:
            self.refuse(where, f"{value}: has no value in configuration")
        if missing := re.search(r"\$\{(\w+)\}", str(found)):
            self.refuse(where, f"{missing[0]}: not defined in configuration{near(missing[1], self._configuration)}")
        if why := why_unfit(found, shape):
            self.refuse(where, why)
        return found, None

    def _tolerance(self, value: Any, where: str) -> tuple[JSON, Call | None]:
        if not isinstance(value, dict):
            value = self.configured(value, where)
        if not isinstance(value, dict):
            return value, None
        kind = str(value.get("type"))
        if kind not in _TOLERANCES:
            self.refuse(
                f"{where}.type", f"{value.get('type')!r}: must be {', '.join(_TOLERANCES)}, or use a plain value"
            )
        self.section(value, where, ("type", *_TOLERANCES[kind]))
        key = _TOLERANCES[kind][0]
        if key not in value:
            self.refuse(f"{where}.{key}", "is missing")
        if kind == "probe":
            provider = self.mapping(value[key], f"{where}.{key}")
            if is_own(provider) or provider.get("type") == "http":
                self.refuse(f"{where}.{key}", "must be a process, or a Python function of your own")
            return value, self.call(provider, f"{where}.{key}")
        value = self.configured(value, where) if "${" in str(value) else _filled(value, self._configuration)
        if "expect" in value:
            self.ignore(value, where, "count")
        if "target" in value:
            self.text(value["target"], f"{where}.target")
        if value.get("count") is not None:
            self.whole(value["count"], f"{where}.count", 0, 1_000_000)
        self._check_condition(kind, value[key], f"{where}.{key}")
        return value, None

    def _check_condition(self, kind: str, value: Any, where: str) -> None:
        try:
            if kind == "regex":
                self.pattern(value, where)
            elif kind == "jsonpath":
                json_path(self.text(value, where))
            elif not (isinstance(value, list) and len(value) == 2 and all(type(n) in (int, float) for n in value)):
                self.refuse(where, "must be a list of two numbers")
            elif not value[0] <= value[1]:
                self.refuse(where, f"{value}: the first number must be the smaller one")
        except (RecursionError, JsonPathError) as error:
            self.refuse(where, f"{value!r:.80}: {error}")

    def _variables(self, written: Any, where: str) -> dict[str, Any]:
        """Read plain values, and ``{type: env, key: NAME, default: …, env_var_type: …}``."""
        found = self.mapping(written, where)
        for name, item in found.items():
            if not (isinstance(item, dict) and item.get("type") == "env"):
                continue
            self.section(item, f"{where}.{name}", ("type", "key", "default", "env_var_type"))
            key, kind = str(item.get("key")), str(item.get("env_var_type") or "")
            if key not in os.environ and "default" not in item:
                self.refuse(f"{where}.{name}", f"the environment variable {key} is not set, and there is no default")
            found[name] = os.environ.get(key, item.get("default"))
            if kind and kind not in _CONVERSIONS:
                self.refuse(f"{where}.{name}.env_var_type", f"{kind!r}: unknown{near(kind, _CONVERSIONS)}")
            if kind and found[name] is not None:
                try:
                    found[name] = _CONVERSIONS[kind](found[name])
                except TypeError, ValueError:
                    self.refuse(f"{where}.{name}", f"the value of the environment variable {key} is not a valid {kind}")
        return found

    def _secrets(self) -> dict[str, dict[str, Any]]:
        written = self.mapping(self._written_secrets, "secrets")
        scopes = {scope: self._variables(values, f"secrets.{scope}") for scope, values in written.items()}
        for scope, values in scopes.items():
            for name, value in values.items():
                if isinstance(value, dict) and value.get("type") == "vault":
                    self.refuse(f"secrets.{scope}.{name}", "vault works only with `chaos run`; use the type env")
        return scopes

    def _seconds(self, value: Any, where: str) -> float:
        """Read a timeout, which is a string if it comes from the environment."""
        is_numeral = isinstance(value, str) and re.fullmatch(r"[0-9]+(\.[0-9]+)?", value)
        return self.number(float(value) if is_numeral else value, where, 0.001)

    def _url(self, provider: Mapping[str, Any], where: str) -> str:
        url = self.text(provider.get("url"), f"{where}.url")
        if missing := re.search(r"\$\{(\w+)\}", url):
            self.refuse(
                f"{where}.url", f"{missing[0]}: not defined in configuration{near(missing[1], self._configuration)}"
            )
        try:
            checked_url(url, ("http", "https"))
        except ConfigError as error:
            self.refuse(f"{where}.url", str(error))
        return url

    def _http(self, provider: Mapping[str, Any], written_url: str, where: str) -> HttpCall:
        url = self._url(provider, where)
        method = self.text(provider.get("method", "GET"), f"{where}.method").upper()
        if not re.fullmatch(r"[A-Z][A-Z_-]*", method):
            self.refuse(f"{where}.method", f"{method!r}: is not an HTTP method")
        written = self.mapping(provider.get("headers", {}), f"{where}.headers")
        headers = {name: str(value).strip() for name, value in written.items() if value is not None}
        for name, value in headers.items():
            if not (_TOKEN.fullmatch(name) and value.isprintable()):
                self.refuse(f"{where}.headers", f"{name!r}: its name or its value has a character that HTTP forbids")
        timeout = provider.get("timeout", _TIMEOUT_S)
        both = timeout if isinstance(timeout, list) and len(timeout) == 2 else [timeout, timeout]
        connect_s, read_s = (self._seconds(each, f"{where}.timeout") for each in both)
        verify = provider.get("verify_tls", True)
        if not isinstance(verify, bool) and not os.path.isfile(str(verify)):
            self.refuse(f"{where}.verify_tls", f"{verify!r}: must be true, false, or a file with certificates")
        arguments = provider.get("arguments")
        if not (isinstance(arguments, dict | str | None) or (method != "GET" and is_json(headers))):
            self.refuse(f"{where}.arguments", "must be a mapping or a string, unless Content-Type is application/json")
        retries = self.whole(provider.get("max_retries", 0), f"{where}.max_retries", 0, _RETRIES_MAX)
        says = f"{method} {shown_url(written_url)}"
        return HttpCall(says, url, method, headers, arguments, (connect_s, read_s), verify, retries)

    def _words(self, provider: Mapping[str, Any], where: str) -> tuple[str, ...]:
        """Return the words of a command. Arguments in one string are for the shell."""
        path = self.text(provider.get("path"), f"{where}.path")
        self.require_permission(f"{where}.path", f"{path!r} would run")
        program = shutil.which(os.path.expanduser(path)) or shutil.which(self._folder / path)
        if program is None:
            self.refuse(f"{where}.path", f"{path!r}: no executable file here, in PATH, or beside the experiment")
        arguments = provider.get("arguments", [])
        if isinstance(arguments, str):
            return "/bin/sh", "-c", f"{shlex.quote(str(program))} {arguments}"
        if isinstance(arguments, dict):
            arguments = [word for pair in arguments.items() for word in pair]
        words = self.items(arguments, f"{where}.arguments")
        return str(program), *(str(word) for word in words if word not in (None, ""))


def is_json(headers: Mapping[str, str]) -> bool:
    """Report whether headers announce JSON. As in Chaos Toolkit, a type with a ``charset`` does not count."""
    return any(name.lower() == "content-type" and value == "application/json" for name, value in headers.items())


def _filled(value: Any, values: Mapping[str, Any]) -> Any:
    """Replace ``${name}`` and ``$name`` in all strings. A string that is only ``${name}`` gets the type of its value.
    Unknown names stay, because they may be meant for a shell."""
    if isinstance(value, dict):
        return {key: _filled(item, values) for key, item in value.items()}
    if isinstance(value, list):
        return [_filled(item, values) for item in value]
    if not (isinstance(value, str) and values):
        return value
    if (whole := re.fullmatch(r"\$\{(\w+)\}", value)) and whole[1] in values:
        return values[whole[1]]
    return Template(value).safe_substitute(values)
