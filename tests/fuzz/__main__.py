"""Runs the targets, each in its own process. Their logs, inputs and failures stay in ``reports/fuzz``."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import atheris
import click

from tests.fuzz import TARGETS

_REPORTS = Path("reports/fuzz")
#: Instrumenting all imports would take longer than a run.
_PARSERS = (
    "controlplane.api.cel", "controlplane.base.formats.encoding", "controlplane.base.formats.times",
    "controlplane.kube.cron", "controlplane.kube.encoding.column_path", "controlplane.kube.encoding.json_path",
    "controlplane.kube.quantity", "controlplane.kube.regex", "controlplane.qd.machine.movable",
    "controlplane.recovery.bolt_file", "controlplane.recovery.encryption", "controlplane.recovery.etcd_snapshot",
    "controlplane.rest.spdy", "controlplane.transport.h2", "controlplane.transport.peer_connection", "hpack",
    "node.dns", "node.images.unpack", "node.ingress", "tarfile",
)  # fmt: skip


def _instrument() -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith(_PARSERS):
            own = [one for one in vars(module).values() if getattr(one, "__module__", "") == name]
            methods = [method for one in own if isinstance(one, type) for method in vars(one).values()]
            for function in (getattr(one, "__func__", one) for one in (*own, *methods)):
                if hasattr(function, "__code__") and function.__code__.co_filename == module.__file__:
                    atheris.instrument_func(function)


def _quoted(word: str) -> str:
    """Return a line of libFuzzer's dictionary."""
    escaped = "".join(f"\\x{byte:02x}" for byte in word.encode())
    return f'"{escaped}"'


def _fuzz(name: str, seconds: int) -> None:
    """Fuzz one target. atheris then ends the process."""
    target = importlib.import_module(f"tests.fuzz.{name}")
    _instrument()
    corpus = _REPORTS / name
    corpus.mkdir(exist_ok=True)
    for number, seed in enumerate(target.SEEDS):
        (corpus / f"seed-{number}").write_bytes(seed)
    options = [f"-max_total_time={seconds}", "-timeout=20", "-max_len=2048", f"-artifact_prefix={corpus}-"]
    if hasattr(target, "WORDS"):
        dictionary = _REPORTS / f"{name}.dict"
        dictionary.write_text("\n".join(map(_quoted, target.WORDS)))
        options.append(f"-dict={dictionary}")
    atheris.Setup([sys.argv[0], *options, str(corpus)], target.check)
    atheris.Fuzz()


@click.command()
@click.argument("targets", nargs=-1, type=click.Choice(TARGETS))
@click.option("--seconds", type=click.IntRange(1), default=60, help="The time for each target.")
@click.option("--replay", type=click.Path(exists=True, path_type=Path), help="Run only this saved failure.")
@click.option("--child", is_flag=True, hidden=True)
def main(targets: tuple[str, ...], seconds: int, replay: Path | None, child: bool) -> None:
    """Fuzz TARGETS, or all targets."""
    if replay is not None:
        importlib.import_module(f"tests.fuzz.{replay.name.partition('-')[0]}").check(replay.read_bytes())
        return
    _REPORTS.mkdir(parents=True, exist_ok=True)
    if child:
        _fuzz(targets[0], seconds)
    has_failed = False
    for name in targets or TARGETS:
        log = _REPORTS / f"{name}.log"
        with log.open("w") as output:
            command = [sys.executable, "-m", "tests.fuzz", "--child", f"--seconds={seconds}", name]
            code = subprocess.run(command, stdout=output, stderr=output, check=False).returncode
        has_failed |= code != 0
        click.echo(f"{name}: FAILED, see {log}" if code else f"{name}: {log.read_text().splitlines()[-1]}")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
