"""The Python names of earlier releases still work and warn, and the client loads nothing of the server."""

import importlib
import subprocess
import sys
import warnings
from contextlib import contextmanager
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec
from types import SimpleNamespace

import click
import pytest

from controlplane import moved
from controlplane.api.registry import kind_of
from controlplane.cli.common import CliSettings
from controlplane.moved import MOVED, RENAMED_MODULES, RENAMED_NAMES
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Service
from node.serving.resource_metrics import MachineTotals

OLD_NAMES = [(module, name) for module, names in RENAMED_NAMES.items() for name in names]


@contextmanager
def deprecated(old, new):
    """Expect exactly one warning, which has both names and points at this file."""
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        yield
    assert [(str(one.message), one.filename) for one in caught] == [(f"{old} is deprecated; use {new}", __file__)]


def old_name(module, name):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return getattr(importlib.import_module(module), name)


def forget(name):
    sys.modules.pop(name, None)
    package, _, module = name.rpartition(".")
    if package in sys.modules:
        vars(sys.modules[package]).pop(module, None)


@pytest.fixture(autouse=True)
def no_old_module_stays_imported():
    """An import warns only once, so a module that stayed would hide its use by other tests."""
    yield
    for name in (*(f"controlplane.{name}" for name in MOVED), "chaos.bench.scale", *RENAMED_MODULES):
        forget(name)


@pytest.mark.parametrize("name", MOVED)
def test_a_moved_module_has_the_public_names_of_its_new_places(name):
    with deprecated(f"controlplane.{name}", " and ".join(f"controlplane.{new}" for new in MOVED[name])):
        old = importlib.import_module(f"controlplane.{name}")
    new = importlib.import_module(f"controlplane.{MOVED[name][-1]}")
    names = [name for name in vars(new) if not name.startswith("_")]
    assert names
    assert all(getattr(old, public) is getattr(new, public) for public in names)


def test_a_renamed_module_is_the_same_object_under_both_names():
    for old, new in {**RENAMED_MODULES, "chaos.bench.scale": "tools.bench.scale"}.items():
        with deprecated(old, new):
            assert importlib.import_module(old) is importlib.import_module(new)


def test_import_statements_warn_at_their_own_line():
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        exec(
            "import controlplane.client.kinds\n"
            "from controlplane.controllers import job\n"
            "from node.ingress.forward import path_of\n"
            "from node.ingress.forward import path_of\n",
            {"__name__": "program"},
        )
    assert [(one.filename, one.lineno) for one in caught] == [("<string>", line) for line in (1, 2, 3, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["chaos.drill", "chaos.bench.scale", "deploy.image"])
def test_a_renamed_program_starts_under_its_old_name(name):
    done = subprocess.run([sys.executable, "-m", name, "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.lower().startswith("usage:")
    assert f"DeprecationWarning: {name} is deprecated; use tools.{name.partition('.')[2]}\n" in done.stderr


@pytest.mark.parametrize(("module", "name"), OLD_NAMES)
def test_an_old_name_gives_the_new_object_and_warns(module, name):
    new_module, _, path = RENAMED_NAMES[module][name].partition(":")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        old_module = importlib.import_module(module)
    with deprecated(f"{module}.{name}", f"{new_module}.{path}"):
        old = getattr(old_module, name)
    new = eval(path, vars(importlib.import_module(new_module)))
    assert (old.args[0] if name in moved._ADAPTERS else old) is new


def test_an_unknown_name_raises_the_usual_error():
    with pytest.raises(ImportError, match="cannot import name 'put_back'"):
        from controlplane.api.codec import put_back  # noqa: F401


def test_fields_from_dict_still_returns_the_object_and_no_warnings():
    unknown = []
    read = old_name("controlplane.api.codec", "fields_from_dict")
    found, said = read(kind_of(Service()), {"metadata": {"name": "a"}, "other": 1}, unknown=unknown)
    assert (found.metadata.name, said, len(unknown)) == ("a", (), 1)


def test_shown_still_returns_the_json_of_an_object():
    assert old_name("controlplane.rest.tables", "shown")(ConfigMap(data={"a": "b"}))["data"] == {"a": "b"}


def test_entrances_of_still_takes_the_settings():
    machine = SimpleNamespace(endpoints=["m1:7401"])
    assert old_name("controlplane.machine.upkeep", "entrances_of")(machine) == ["m1:7400"]


def test_measure_machine_still_returns_totals():
    totals = old_name("node.resource_metrics", "measure_machine")()
    assert isinstance(totals, MachineTotals)
    assert totals.memory_bytes > 0


async def test_connected_still_takes_the_context_of_a_command(monkeypatch):
    closed = []

    async def close():
        closed.append(True)

    client = SimpleNamespace(close=close)
    monkeypatch.setattr(CliSettings, "client", lambda _: client)
    context = click.Context(click.Command("backup"), obj=object.__new__(CliSettings))
    async with old_name("controlplane.cli.backup.common", "connected")(context) as found:
        assert (found, closed) == (client, [])
    assert closed == [True]


def test_a_compiled_module_gets_its_old_names(monkeypatch):
    name = "google_crc32c._crc32c"  # an extension module, like those of make native
    monkeypatch.setitem(RENAMED_NAMES, name, {"old": f"{name}:value"})
    monkeypatch.setattr(importlib.import_module("google_crc32c"), "_crc32c", None)
    monkeypatch.delitem(sys.modules, name)
    module = importlib.import_module(name)
    assert isinstance(find_spec(name).loader, ExtensionFileLoader)
    with deprecated(f"{name}.old", f"{name}.value"):
        assert module.old is module.value


def test_aliases_import_nothing_until_they_are_used():
    code = "import sys, controlplane; print(*sorted(name for name in sys.modules if name.startswith('controlplane.')))"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert [name for name in loaded if not name.startswith("controlplane.base")] == ["controlplane.moved"]


def test_importing_the_client_loads_no_module_of_the_api_server():
    code = "import sys, controlplane.client; print([name for name in sys.modules if 'controlplane.api' in name])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"
