"""The settings of a founding machine, and its data directory."""

from pathlib import Path

from controlplane.qd.machine.settings import MachineSettings

FOUNDER = MachineSettings("m1", "10.0.0.1", cluster_token="t", cluster_cidr="240.42.0.0/16")


def a_machine(folder: Path, machine: MachineSettings = FOUNDER) -> Path:
    folder.mkdir()
    machine.save(folder)
    return folder
