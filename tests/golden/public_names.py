"""Lists the names that users' programs depend on, one on each line.

``python -m tests.golden.public_names VERSION`` freezes the list of a release in ``names/VERSION.txt``, and
``tests/tidy/test_compatibility.py`` checks that the changelog mentions each name that this source tree lacks. Only the
list of the last release is kept. Without a version, the program prints the list of the source tree that Python imports.

``buf breaking`` checks the gRPC services and messages, and the other fixtures of this folder check the stored files.
"""

from __future__ import annotations

import inspect
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import Path

import click

from chaos import releases
from chaos.experiment.file import names as experiments
from controlplane.api.kinds import ServedKinds
from controlplane.etcd.gateway import ROUTES
from controlplane.qd.cli.main import cli
from controlplane.rest import discovery
from tests.manual import commands, python_names
from tests.tidy.sources import ROOT

FOLDER = Path(__file__).parent / "names"
_PACKAGES = ("controlplane", "node", "chaos", "quarterdeck")
_MODULES = (*python_names.MODULES, "chaos.ctk.actions", "chaos.ctk.probes")
#: ``quarterdeck.v1`` is not one of our packages: the example agent generates it with protoc.
_IMPORT = re.compile(rf"^ *from (?!quarterdeck\.v1)((?:{'|'.join(_PACKAGES)})[\w.]*) import ([\w, ]+)$", re.MULTILINE)
#: The variables of make itself, of CI, and those that only the Makefile passes to itself.
_NOT_FOR_USERS = {"CI", "CURDIR", "MAKE", "MAKECMDGOALS", "MAKEFILE_LIST", "OUT", "QD_NATIVE"}


def promised() -> set[str]:
    """Return the names that a release of this source tree promises to keep. Every file in it counts as released."""
    sources = (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py"))
    imports = (found for source in sources for found in _IMPORT.findall(source.read_text()))
    shipped = (path for folder in ("examples", "deploy", "proto") for path in (ROOT / folder).rglob("*"))
    return {
        *_listed(with_hidden=False),
        *(f"import {module} {name.split()[0]}" for module, names in imports for name in names.split(",")),
        *(f"file {path.relative_to(ROOT)}" for path in shipped if path.is_file()),
    }


def missing(lines: Iterable[str]) -> list[str]:
    """Return the lines of a frozen list that this source tree lacks. A hidden command or flag counts as an alias."""
    listed = set(_listed(with_hidden=True))

    def exists(line: str) -> bool:
        match line.split():
            case ["file", path]:
                return (ROOT / path).is_file()
            case ["import", module, name]:
                try:
                    exec(f"from {module} import {name}", {})
                except ImportError:
                    return False
                return True
        return line in listed

    return [line for line in lines if not exists(line)]


def make_variables() -> set[str]:
    """Return the variables that users can give to make: the Makefile reads them, and sets at most a default."""
    text = (ROOT / "Makefile").read_text()
    read = set(re.findall(r"\$\((?:value )?([A-Z_][A-Z0-9_]*)\)", text))
    fixed = set(re.findall(r"^([A-Z0-9_]+) :?= ", text, re.MULTILINE))
    return read - fixed - _NOT_FOR_USERS


def make_targets() -> set[str]:
    rules = re.findall(r"^([a-z][a-z0-9 -]*):(?!.*\bexport\b)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    return {target for rule in rules for target in rule.split()}


def _listed(*, with_hidden: bool) -> Iterator[str]:
    yield from _command("qd", cli, with_hidden)
    for program, module in commands.PROGRAMS.items():
        yield from _command(f"python -m {program}", import_module(module).main, with_hidden)
    for module in _MODULES:
        yield from _module(module)
    plugin = (ROOT / "quarterdeck" / "pytest_plugin.py").read_text()
    yield from (f"fixture {name}" for name in re.findall(r"^@pytest\.fixture.*\ndef (\w+)", plugin, re.MULTILINE))
    yield from (f"experiment {name}" for name in experiments())
    yield from (f"make {target}" for target in make_targets())
    yield from (f"make {variable}=" for variable in make_variables())
    yield from _routes()
    # Another test checks that this page has the metrics of the code.
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    for name, labels in re.findall(r"^\| `(\w+)` \| [a-z]+ \|([^|]*)\|", page, re.MULTILINE):
        yield f"metric {name}"
        yield from (f"metric {name} {label}" for label in re.findall(r"\w+", labels))


def _command(words: str, command: click.Command, with_hidden: bool) -> Iterator[str]:
    """Yield a command, its flags and their environment variables, and the same for its subcommands."""
    yield f"command {words}"
    for option in command.params:
        if isinstance(option, click.Option) and (with_hidden or not option.hidden):
            variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
            yield from (f"command {words} {flag}" for flag in (*option.opts, *option.secondary_opts))
            yield from (f"command {words} ${variable}" for variable in variables)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand is not None and (with_hidden or not subcommand.hidden):
                yield from _command(f"{words} {name}", subcommand, with_hidden)


def _module(module_name: str) -> Iterator[str]:
    module = import_module(module_name)
    for name in (*module.__all__, *getattr(module, "FUNCTIONS", ())):  # chaos.ctk generates its functions
        value, path = getattr(module, name), f"python {module_name}.{name}"
        yield path
        if inspect.isclass(value):
            yield from _members(path, value)
        elif callable(value):
            yield from _arguments(path, value)


def _members(path: str, owner: type) -> Iterator[str]:
    """Yield the members of a class. Those that it inherits from Python are left out, because they vary by version."""
    ours = [base for base in owner.__mro__ if base.__module__.partition(".")[0] in _PACKAGES]
    for name in {name for base in ours for name in (*vars(base), *inspect.get_annotations(base))}:
        member = getattr(owner, name, None)
        if not name.startswith("_"):
            yield f"{path}.{name}"
        if (inspect.isfunction(member) or inspect.ismethod(member)) and (name == "__init__" or name[0] != "_"):
            yield from _arguments(f"{path}.{name}", member)


def _arguments(path: str, function: Callable[..., object]) -> Iterator[str]:
    """Yield the names of a function's arguments, and the positions of those that callers can pass without a name."""
    arguments = (one for one in inspect.signature(function).parameters.values() if one.name != "self")
    for position, argument in enumerate(arguments, 1):
        if argument.name.startswith("_"):
            continue
        if argument.kind is argument.POSITIONAL_OR_KEYWORD:
            yield f"{path}({argument.name}) at {position}"
        if argument.kind in (argument.POSITIONAL_OR_KEYWORD, argument.KEYWORD_ONLY):
            yield f"{path}({argument.name})"


def _routes() -> Iterator[str]:
    kinds = ServedKinds()
    for version in discovery.group_versions(kinds):
        prefix = f"/apis/{version}" if "/" in version else f"/api/{version}"
        for resource in discovery.resources(kinds, version)["resources"]:
            yield from (f"route {prefix}/{resource['name']} {verb}" for verb in resource["verbs"])
    yield from (f"route {path} post" for path in ROUTES)


def _freeze(version: str) -> None:
    """Run this file on the source tree of a release, and save what it prints."""
    with tempfile.TemporaryDirectory(prefix="quarterdeck-names-") as folder:
        source = releases.source_of(version, Path(folder) / "source")
        environment = {**os.environ, "PYTHONPATH": str(source)}
        lines = subprocess.check_output([sys.executable, "-P", "-B", __file__], env=environment, cwd=folder)
    (FOLDER / f"{version}.txt").write_bytes(lines)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _freeze(sys.argv[1])
    else:
        sys.stdout.writelines(f"{line}\n" for line in sorted(promised()))
