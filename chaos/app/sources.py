"""Reads an application from files, nested folders, kustomizations and Helm charts. It never writes to them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from chaos.app.manifests import DEFINITION, Application, Manifest, application_of, items, some
from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import TextError, read_text
from controlplane.base.limits import MIB
from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import built_in_kinds
from controlplane.qd.cli_common.manifests import Manifests, parse_manifests, read_manifests

__all__ = ["ChartOptions", "read_application"]

_KUSTOMIZATIONS: Final = ("kustomization.yaml", "kustomization.yml", "Kustomization")
_RENDER_S: Final = 120.0
_ENTRIES_MAX: Final = 20_000
_FILE_BYTES_MAX: Final = 64 * MIB
#: The API versions of tools whose settings look like manifests.
_TOOLS: Final = re.compile(
    r"(skaffold|kind\.x-k8s\.io|k3d\.io|eksctl\.io|backstage\.io|kuttl\.dev|.*(config|audit)\.k8s\.io)/"
)


@dataclass(frozen=True, slots=True)
class ChartOptions:
    """The arguments of ``helm install``. Without ``release``, a release has the name of its chart."""

    values: Sequence[str] = ()
    settings: Sequence[str] = ()
    release: str = ""


def read_application(
    paths: Sequence[str],
    namespace: str,
    charts: ChartOptions | None = None,
    installed: Sequence[Application] = (),
    *,
    needs_pods: bool = True,
) -> Application:
    """Read files, folders, kustomizations, charts and standard input (``-``). ``installed`` are the prerequisites.

    Raises:
        ConfigError: some input is invalid, or nothing in it can have pods although it ``needs_pods``.
    """
    definitions = [one for application in installed for one in application.of_kind(DEFINITION)]
    reading = partial(_read, paths, namespace, charts or ChartOptions(), definitions, needs_pods=needs_pods)
    try:
        return reading(is_deep=True)
    except ConfigError as error:
        # A complete application may have templates or tests in its subfolders.
        if needs_pods and "-" not in paths and any(map(os.path.isdir, paths)):
            with suppress(ConfigError):
                top = reading(is_deep=False)
                return replace(top, notes=(f"no subfolder was read, because of this error: {error}", *top.notes))
        raise


def _read(
    paths: Sequence[str], namespace: str, charts: ChartOptions, definitions: Sequence[Manifest], *, needs_pods: bool,
    is_deep: bool,
) -> Application:  # fmt: skip
    reader = _SourceReader(namespace, charts, definitions, is_deep=is_deep)
    for path in paths:
        reader.read(path)
    if (charts.values or charts.settings or charts.release) and not reader.has_chart:
        raise ConfigError(f"--values, --set and --release need a Helm chart, but there is none in {some(paths)}")
    skipped = [f"these files are not manifests, and were skipped: {some(reader.skipped)}"] if reader.skipped else []
    if reader.faults or not reader.found:
        raise ConfigError("\n".join(reader.faults or [f"no manifest was found in {some(paths)}", *skipped]))
    application = application_of(reader.found, namespace, definitions, needs_pods=needs_pods)
    return replace(application, notes=(*application.notes, *skipped))


class _SourceReader:
    """Collects the objects of several paths, and the errors in their files."""

    def __init__(self, namespace: str, charts: ChartOptions, definitions: Sequence[Manifest], *, is_deep: bool) -> None:
        self._is_deep = is_deep
        self._namespace, self._charts, self._definitions = namespace, charts, definitions
        self.found: list[tuple[str, Manifest]] = []
        self.faults: list[str] = []
        self.skipped: list[str] = []
        self.has_chart = False

    def read(self, path: str) -> None:
        place = Path(path)
        if place.name in (*_KUSTOMIZATIONS, "Chart.yaml") and place.is_file():
            place, path = place.parent, str(place.parent)
        if _kustomization_in(place):
            self._add(parse_manifests(path, _kustomize(place)))
        elif (place / "Chart.yaml").is_file() or path.endswith(".tgz") or path.startswith("oci://"):
            self._add(parse_manifests(path, self._chart(path if "://" in path else str(place.absolute()))))
        elif path != "-" and place.is_dir():
            self._folder(place)
        else:
            self._add(read_manifests([path]))

    def _add(self, read: Manifests) -> None:
        self.found += read.found
        self.faults += read.faults

    def _folder(self, top: Path) -> None:
        """Read the deepest files first, so that a copy of an object nearer to the top wins."""
        files: list[Path] = []
        packages: list[Path] = []
        entries = 0
        for name, folders, names in os.walk(top, onerror=lambda error: self.faults.append(str(error))):
            if (entries := entries + len(folders) + len(names)) > _ENTRIES_MAX:
                raise ConfigError(f"{top} has more than {_ENTRIES_MAX:,} files; name the folders with the manifests")
            if "Chart.yaml" in names or _kustomization_in(Path(name)):
                packages.append(Path(name))
                folders.clear()
                continue
            folders[:] = sorted(one for one in folders if not one.startswith((".", "node_modules", "__MACOSX")))
            files += [Path(name, one) for one in names if re.fullmatch(r"[^.].*\.(ya?ml|json)", one, re.IGNORECASE)]
            if not self._is_deep:
                break
        for package in _outermost(packages):
            self.read(str(package))
        for file in sorted(files, key=lambda one: (-len(one.parts), one)):
            self._file(file)

    def _file(self, file: Path) -> None:
        """Read a file of a folder. It may have the settings of another tool, which need not even be valid."""
        try:
            text = read_text(file, bytes_max=_FILE_BYTES_MAX)
        except TextError as error:
            self.faults.append(str(error))
            return
        read = parse_manifests(str(file), text)
        if any(_is_manifest(one) for _, one in read.found) or (read.faults and "apiVersion" in text):
            self._add(read)
        else:
            self.skipped.append(str(file))

    def _chart(self, chart: str) -> str:
        self.has_chart, options = True, self._charts
        if not shutil.which("helm"):
            raise ConfigError(f"{chart} is a Helm chart; install helm, or give the output of `helm template`")
        about = parse_manifests(chart, _output(["helm", "show", "chart", chart])).found
        release = options.release or next((str(one["name"]).lower() for _, one in about if "name" in one), "app")
        # Without a cluster, Helm knows no kinds, and charts would choose API versions that no longer exist.
        kinds = built_in_kinds() + [
            (f"{at(one, 'spec', 'group')}/{at(version, 'name')}", at(one, "spec", "names", "kind"))
            for one in self._definitions
            for version in items(one, "spec", "versions")
        ]
        return _output(
            ["helm", "template", release, chart],
            f"--namespace={self._namespace}", "--include-crds", f"--kube-version={kubernetes_version()}.0",
            *(f"--api-versions={one}" for version, kind in kinds for one in (version, f"{version}/{kind}")),
            *(f"--values={one}" for one in options.values), *(f"--set={one}" for one in options.settings),
        )  # fmt: skip


def _is_manifest(document: Manifest) -> bool:
    """A manifest that lacks one of its three fields counts, so that it gets an error."""
    is_tool = _TOOLS.match(str(document.get("apiVersion"))) or "clusters" in document
    return len(document.keys() & {"apiVersion", "kind", "metadata"}) >= 2 and not is_tool


def _kustomization_in(folder: Path) -> Path | None:
    return next((folder / name for name in _KUSTOMIZATIONS if (folder / name).is_file()), None)


def _outermost(packages: Sequence[Path]) -> list[Path]:
    """Leave out the bases and components of kustomizations. Raises ConfigError for two overlays of one base."""
    users: dict[Path, list[Path]] = {}
    for package in packages:
        file = _kustomization_in(package)
        for _, settings in read_manifests([file]).found if file else ():
            if settings.get("kind") == "Component":
                users.setdefault(package.resolve(), [])
            for base in (*items(settings, "resources"), *items(settings, "bases")):
                users.setdefault((package / str(base)).resolve(), []).append(package)
    outermost = [one for one in packages if one.resolve() not in users]
    for overlays in users.values():
        if len(rivals := [str(one) for one in overlays if one in outermost]) > 1:
            raise ConfigError(f"{some(rivals)} are overlays of the same base; name those that you want to test")
    return outermost


def _kustomize(folder: Path) -> str:
    command = next((one for one in (("kubectl", "kustomize"), ("kustomize", "build")) if shutil.which(one[0])), None)
    if command is None:
        raise ConfigError(
            f"{folder} is a kustomization, but neither kubectl nor kustomize is installed; install one of them, or "
            "give the rendered manifests"
        )
    return _output([*command, str(folder.absolute())])


def _output(command: Sequence[str], *options: str) -> str:
    """Run a program. Errors leave out the options, because these may contain passwords."""
    shown = " ".join(command)
    try:
        done = subprocess.run([*command, *options], capture_output=True, timeout=_RENDER_S, check=False)
    except subprocess.TimeoutExpired:
        raise ConfigError(f"`{shown}` did not end within {_RENDER_S:g} s") from None
    if done.returncode != 0:
        raise ConfigError(f"`{shown}` failed: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode(errors="replace")
