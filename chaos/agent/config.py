"""The configuration of a chaos agent (format version 1). It names the processes of the machine that orders may reach,
and says how each is found and started::

    version: 1
    machine: rack-a
    state-dir: /var/lib/quarterdeck-chaos     # undo list and audit log
    processes:
      r1:
        kind: replica
        endpoint: 10.0.0.1:2379               # its client endpoint
        pid-file: /run/quarterdeck/r1.pid     # a number, or a record of `qd local`
        start: [systemctl, start, quarterdeck@r1]
        data-dir: /var/lib/quarterdeck/r1     # optional: for cut-tail and flip
        failpoints-file: /run/quarterdeck/r1.failpoints   # optional: the replica's QUARTERDECK_FAILPOINTS_FILE
      node-1:
        kind: node
        pid-file: /run/quarterdeck/node-1.pid
        start: [systemctl, start, quarterdeck-node]
        state-dir: /var/lib/quarterdeck-node  # optional: for its pods
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.kube.encoding.config_file import Section, read_settings

__all__ = ["ChaosAgentConfig", "ProcessConfig"]

_VERSION: Final = 1
_KINDS: Final = ("replica", "node")
_PROCESS_KEYS: Final = {"kind", "endpoint", "pid-file", "start", "data-dir", "failpoints-file", "state-dir"}


@dataclass(frozen=True, slots=True)
class ProcessConfig:
    """A process that orders may reach."""

    name: str
    kind: str
    pid_file: Path
    start: tuple[str, ...]
    endpoint: str = ""
    data_dir: Path | None = None
    failpoints_file: Path | None = None
    state_dir: Path | None = None


@dataclass(frozen=True, slots=True)
class ChaosAgentConfig:
    """The content of a configuration file."""

    machine: str
    state_dir: Path
    processes: Mapping[str, ProcessConfig]

    @classmethod
    def load(cls, path: Path) -> ChaosAgentConfig:
        """Read a configuration file.

        Raises:
            ConfigError: the file cannot be read, or a field is invalid; the message names the file and the field.
        """
        top = read_settings(path)
        if top.integer("version") != _VERSION:
            raise top.invalid(f"must be a mapping with version: {_VERSION}")
        top.only("version", "machine", "state-dir", "processes")
        processes = {name: _process(name, entry) for name, entry in top.section("processes").entries().items()}
        if not processes:
            raise top.invalid("must be a mapping with at least one name", "processes")
        top.require("machine", "state-dir")
        return cls(top.text("machine"), Path(top.text("state-dir")), processes)


def _process(name: str, entry: Section) -> ProcessConfig:
    kind = entry.only(*_PROCESS_KEYS).text("kind")
    if kind not in _KINDS:
        raise entry.invalid(f"must be {' or '.join(_KINDS)}", "kind")
    start = entry.texts("start")
    if not start:
        raise entry.invalid("must be a list of strings, the command that starts the process", "start")
    if kind == "replica":
        try:
            split_address(entry.text("endpoint"))
        except ConfigError as error:
            raise entry.invalid(str(error), "endpoint") from error
    entry.require("pid-file")
    paths = {key: Path(entry.text(key)) for key in ("data-dir", "failpoints-file", "state-dir") if key in entry.values}
    return ProcessConfig(
        name, kind, Path(entry.text("pid-file")), tuple(start), entry.text("endpoint"),
        paths.get("data-dir"), paths.get("failpoints-file"), paths.get("state-dir"),
    )  # fmt: skip
