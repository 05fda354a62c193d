"""Takes the place of ``controlplane.qd.cli.main`` if Python no longer finds Quarterdeck, and says how to repair that.

A virtual environment links to the distribution's Python, and keeps its packages in a folder for one version. After an
upgrade, only the folder of the command is still searched. So the wheel installs this file there, as
``bin/controlplane/qd/cli/main.py``. Those folders have no ``__init__.py``, so Python prefers the real package (PEP
420).
"""

import shlex
import sys
from pathlib import Path


def main() -> None:
    """Exit with the explanation."""
    environment = Path(__file__).parents[4]
    found = ", ".join(map(str, environment.glob("lib/*/*-packages/quarterdeck-*.dist-info"))) or "not found"
    folder = shlex.quote(str(environment))
    python, is_virtual = Path(sys.base_prefix, "bin/python3"), (environment / "pyvenv.cfg").exists()
    pip = f"{python} -m venv --upgrade {folder}\n  {folder}/bin/pip" if is_virtual else "pip"
    sys.exit(
        f"error: Quarterdeck is not installed for Python {sys.version_info.major}.{sys.version_info.minor}, probably "
        f"because this machine's Python was upgraded. The earlier installation: {found}\n"
        "The cluster's data is unchanged. Install the same release again, with the same extras:\n"
        f"  {pip} install WHEEL-OR-URL\n"
        "  systemctl restart quarterdeck  # if this machine has the service"
    )
