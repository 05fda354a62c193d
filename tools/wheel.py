"""Adds the examples to the wheel, and the compiled modules if ``QD_NATIVE=on`` is set in the environment. hatchling
runs this build hook.

Compiling takes minutes, so it must be requested. ``make dist`` requests it, and so does ``QD_NATIVE=on pip install …``
for the sources, which installs the compiler's packages for the build. Without a C compiler, the result is the wheel for
any machine.
"""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import sys_tags

#: pip refuses a Python that is too old only after the build, so the build must not fail in the compiler.
_ASKED = os.environ.get("QD_NATIVE") == "on" and sys.version_info >= (3, 14)


class CompiledModules(BuildHookInterface[Any]):
    """The build hook that adds the examples and the compiled modules to the wheel."""

    PLUGIN_NAME = "custom"

    def dependencies(self) -> list[str]:
        """Return the additional dependencies of the build. The compiler reads the types of the libraries that the
        sources import."""
        if not _ASKED or self._native()["missing"]():
            return []
        root = Path(self.root)
        locked = (root / "requirements" / "compile.txt").read_text()  # another version of mypy may fail to compile them
        project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
        return [*re.findall(r"^[\w.-]+==[^ \\]+", locked, re.MULTILINE), *project["dependencies"]]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the examples and the modules before the files are packed."""
        if version != "standard":  # an editable install uses the sources
            return
        # controlplane/qd/cli/examples.py finds the examples there. Including the folder as a whole would also pack what
        # .gitignore names, such as node_modules.
        for file in Path(self.root, "examples").rglob("*"):
            name = file.relative_to(self.root).as_posix()
            if file.is_file() and not self.build_config.path_is_excluded(name):
                build_data["force_include"][str(file)] = f"quarterdeck/{name}"
        if not _ASKED:
            return
        native = self._native()
        if lacks := native["missing"]():
            self.app.display_warning(f"no compiled modules: {lacks}")
            return
        built: Path = native["TARGET"]
        if not native["is_made"](built):
            self._temporary = tempfile.TemporaryDirectory()
            built = Path(self._temporary.name) / "native"
            # Compile in a separate process, because the compiler changes the current directory and prints output.
            subprocess.run([sys.executable, native["__file__"], "--into", str(built)], check=True)
        for module in built.rglob("*.so"):
            build_data["force_include"][str(module)] = str(module.relative_to(built))
        build_data["pure_python"] = False
        # Tag the wheel for this Python version, and for a C library at least as new as this machine's. pip then refuses
        # to install it where it would not load.
        named = (tag for tag in sys_tags() if tag.platform.startswith(("manylinux", "musllinux")))
        build_data["tag"] = str(next(named))

    def _native(self) -> dict[str, Any]:
        return runpy.run_path(str(Path(self.root) / "tools" / "native.py"))
