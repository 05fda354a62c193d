"""Programs can still import the modules of earlier releases, and the client loads nothing of the server."""

import importlib
import subprocess
import sys

import pytest

from controlplane.moved import MOVED, RENAMED_MODULES


@pytest.mark.parametrize("name", MOVED)
def test_a_moved_module_has_the_public_names_of_its_new_places(name):
    old = importlib.import_module(f"controlplane.{name}")
    new = importlib.import_module(f"controlplane.{MOVED[name][-1]}")
    names = [name for name in vars(new) if not name.startswith("_")]
    assert names
    assert all(getattr(old, public) is getattr(new, public) for public in names)


def test_a_renamed_module_is_the_same_object_under_both_names():
    for old, new in {**RENAMED_MODULES, "chaos.bench.scale": "tools.bench.scale"}.items():
        assert importlib.import_module(old) is importlib.import_module(new)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["chaos.drill", "chaos.bench.scale", "deploy.image"])
def test_a_renamed_program_starts_under_its_old_name(name):
    done = subprocess.run([sys.executable, "-m", name, "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.lower().startswith("usage:")


def test_a_renamed_function_keeps_its_old_name():
    from controlplane.client.serving import listen_on

    from controlplane.transport.server import listen

    assert listen_on is listen


def test_importing_the_client_loads_no_module_of_the_api_server():
    code = "import sys, controlplane.client; print([name for name in sys.modules if 'controlplane.api' in name])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"
