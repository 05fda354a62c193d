"""The scripts that envtest runs as ``etcd``, ``kube-apiserver`` and ``kubectl``, and the variables that name them."""

from __future__ import annotations

import hashlib
import os
import shlex
import sys
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file

__all__ = ["default_folder", "variables", "write_scripts"]

#: envtest runs both programs with --help before every start, so Python does not start for that. It looks for the flags
#: --insecure-port and --unsafe-no-fsync in the text.
_PROGRAM: Final = """#!/bin/sh
# Written by `qd envtest env`.
case "$1" in -h | --help) echo "Quarterdeck in the place of {name}; see: qd envtest --help"; exit 0 ;; esac
unset PYTHONDONTWRITEBYTECODE  # compiling the sources at every start would take longer than the start
exec {python} -P -m controlplane.envtest.{module} "$PPID" "$@"
"""
#: setup-envtest accepts a folder only if it has this file too.
_KUBECTL: Final = """#!/bin/sh
# Written by `qd envtest env`. Runs the first other kubectl on PATH.
IFS=:
for folder in $PATH; do
  if [ -x "$folder/kubectl" ] && ! [ "$folder/kubectl" -ef "$0" ]; then exec "$folder/kubectl" "$@"; fi
done
echo "this test needs kubectl: install it on PATH, or name it in TEST_ASSET_KUBECTL" >&2
exit 127
"""


def default_folder() -> Path:
    """Return a folder in the user's cache. Each installation has its own, because the scripts name its Python."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "quarterdeck" / "envtest" / hashlib.sha256(os.fsencode(sys.executable)).hexdigest()[:12]


def write_scripts(folder: Path) -> None:
    """Write the scripts that are missing or differ. Tests may be running them meanwhile.

    Raises:
        ConfigError: the folder cannot be written, or has other programs with these names.
    """
    python = shlex.quote(sys.executable)
    scripts = {
        "etcd": _PROGRAM.format(name="etcd", module="etcd", python=python),
        "kube-apiserver": _PROGRAM.format(name="kube-apiserver", module="apiserver", python=python),
        "kubectl": _KUBECTL,
    }
    try:
        folder.mkdir(parents=True, exist_ok=True)
        found = {name: (folder / name).read_bytes() for name in scripts if (folder / name).exists()}
        for name, content in found.items():
            if not content.startswith(b"#!/bin/sh\n# Written by `qd envtest env`."):
                raise ConfigError(f"{folder / name} is another program, and was not replaced; choose another --dir")
        for name, text in scripts.items():
            if found.get(name) != os.fsencode(text) or not os.access(folder / name, os.X_OK):
                replace_file(folder / name, os.fsencode(text), mode=0o755)
    except OSError as error:
        raise ConfigError(f"cannot write to {folder}: {error.strerror}; choose another folder with --dir") from error


def variables(folder: Path) -> dict[str, str]:
    """Return the environment in which envtest runs the scripts of a folder."""
    return {
        # These two win over KUBEBUILDER_ASSETS, which Makefiles set themselves.
        "TEST_ASSET_ETCD": str(folder / "etcd"),
        "TEST_ASSET_KUBE_APISERVER": str(folder / "kube-apiserver"),
        # With these two, the setup-envtest of Kubebuilder's Makefile downloads nothing.
        "KUBEBUILDER_ASSETS": str(folder),
        "ENVTEST_USE_ENV": "true",
    }
