"""``python -m tests.broken.patches FILE``: run a build's ``sitecustomize.py``, and print ineffective patches as JSON.

Python accepts an assignment to a name that no longer exists. It also leaves the old value in every module that has
imported the name from elsewhere. In both cases the build would silently be correct.
"""

from __future__ import annotations

import ast
import json
import runpy
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import controlplane

_PACKAGE = Path(controlplane.__file__).parent


def attributes() -> dict[tuple[str, str], object]:
    """Return (owner, name) -> value, for all loaded modules of the control plane and for their classes."""
    found: dict[tuple[str, str], object] = {}
    for owner, module in list(sys.modules.items()):
        if not owner.startswith("controlplane."):
            continue
        for name, value in vars(module).items():
            found[owner, name] = value
            if isinstance(value, type) and value.__module__ == owner:
                found |= {(f"{owner}.{name}", member): each for member, each in vars(value).items()}
    return found


def importers(name: str) -> Iterator[str]:
    """Yield the modules of the control plane that import this name at their top level."""
    for path in sorted(_PACKAGE.rglob("*.py")):
        source = path.read_text()
        if name in source and any(
            isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names)
            for node in ast.parse(source).body
        ):
            yield ".".join(path.relative_to(_PACKAGE.parent).with_suffix("").parts)


def problems(path: Path) -> Iterator[str]:
    imports: list[ast.stmt] = [
        node for node in ast.parse(path.read_text()).body if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    exec(compile(ast.Module(imports, []), path, "exec"), {})
    before = attributes()
    runpy.run_path(str(path))
    patched = sorted(key for key, value in attributes().items() if key not in before or before[key] is not value)
    if not patched:
        yield "nothing is patched"
    for owner, name in patched:
        if (owner, name) not in before:
            yield f"{owner}.{name} does not exist"
        elif owner in sys.modules:
            for module in importers(name):
                if getattr(import_module(module), name, None) is before[owner, name]:
                    yield f"{module} still has the original {name}"


if __name__ == "__main__":
    print(json.dumps(list(problems(Path(sys.argv[1])))))
