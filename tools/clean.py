"""Removes the reports of chaos runs from a folder that has no cluster. ``make clean`` runs this."""

import sys
from pathlib import Path

from controlplane.base.files.own_files import describe_kept, remove_own
from controlplane.qd.local_cluster.own_files import CHAOS_FILES

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    remove_own(folder, CHAOS_FILES)
    if kept := describe_kept(folder):
        sys.stderr.write(f"{kept}\n")
