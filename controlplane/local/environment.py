"""The environment of the programs that Quarterdeck starts on this machine.

A process inherits only the variables that are listed here.
"""

from __future__ import annotations

import os
from typing import Final

from controlplane.base.processes import process
from controlplane.base.processes.packages import with_our_node
from controlplane.local import native

__all__ = ["compiled", "environment"]

_ENVIRONMENT: Final = (
    "PATH",
    "HOME",
    "LANG",
    "LC_ALL",
    "TMPDIR",
    "TEST_SLICE_ID",  # by which CI finds the processes of an interrupted test
    "USER",
    "VIRTUAL_ENV",
    "SSL_CERT_FILE",
    "DOCKER_CONFIG",
    # Docker's credential helpers find the user's keyring by these variables.
    "DBUS_SESSION_BUS_ADDRESS",
    "XDG_RUNTIME_DIR",
    "GNUPGHOME",
    *(spelled for name in ("HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY") for spelled in (name, name.lower())),
    "QD_REGISTRIES",
    "PYTHONPATH",
    "QUARTERDECK_CONTROLLERS",
    "QUARTERDECK_SCHEDULER",
    "QD_STDERR_COPY",
)
#: Prefixes of the variables that configure access to an archive in a bucket, and those of `make coverage`.
_ENVIRONMENT_PREFIXES: Final = ("AWS_", "QUARTERDECK_ARCHIVE_", "COVERAGE_")


def environment() -> dict[str, str]:
    """Return the environment of every process: the inherited variables, and variables that keep the logs readable."""
    kept = {k: v for k, v in os.environ.items() if k in _ENVIRONMENT or k.startswith(_ENVIRONMENT_PREFIXES)}
    if "HOME" not in kept and (home := os.path.expanduser("~")) != "~":  # systemd sets it only for units with User=
        kept["HOME"] = home
    if (path := native.python_path(kept.get("PYTHONPATH"))) is not None:
        kept["PYTHONPATH"] = with_our_node(path)
    # gRPC's own log would fill ours with failed connection attempts, which are normal here.
    return kept | {"GRPC_VERBOSITY": "NONE", "PYTHONUNBUFFERED": "1"}


def compiled() -> bool:
    """Whether processes with that environment run compiled modules."""
    return process.compiled() or native.python_path(None) is not None
