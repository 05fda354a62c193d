"""Gives the operator's process the variables and files of its pod. The agent's own code computes them."""

from __future__ import annotations

import functools
import mmap
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

import psutil

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.testing.operators.manifests import Manifest
from controlplane.testing.operators.webhooks import POD_ADDRESS
from controlplane.testing.replicas import InProcessReplicas
from node.layout import Layout
from node.rules.environment import ContainerConfigError, LocalPodInfo, build_env, config_maps_of, expand, secrets_of
from node.storage.pod_sources import ApiSources, SourceClient
from node.storage.volumes import PodVolumes, mounts_of

__all__ = ["OperatorPod", "OperatorSandbox", "mount_problem", "names_certificates"]

_LAUNCHER: Final = (sys.executable, "-IS", str(Path(__file__).with_name("launcher.py")))
_MOUNT_S: Final = 60.0
_ACCOUNT: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
_TMP: Final = "/tmp"  # noqa: S108 - a path in the operator's own view of the files
#: Where controller-runtime looks for the certificate of its webhook server.
_CERTIFICATES: Final = f"{_TMP}/k8s-webhook-server/serving-certs"
_FOLDER_FLAG: Final = re.compile(r"(?:^| )--?(?:(?:webhook|metrics)[\w-]*certs?-(?:path|dir)|cert-dir)[= ]([^\s-]\S*)")
_FILE_FLAG: Final = re.compile(r"(?:^| )--?(?:webhook|metrics)-cert-(name|key)[= ](\w[\w.-]*)")
_FROM_OBJECTS: Final = ("secret", "configMap", "projected", "downwardAPI")
#: The agent sets these variables in every container, but a kubelet does not.
_AGENT_VARIABLES: Final = ("POD_NAME", "POD_NAMESPACE", "POD_UID", "POD_IP", "NODE_NAME")
#: A program of the old Operator SDK that finds a namespace file looks for its own Pod, unless it runs in this mode.
_LOCAL_MODE: Final = {"OSDK_FORCE_RUN_MODE": "local"}
#: These variables describe the image, which the process does not run in.
_IMAGE_VARIABLES: Final = ("PATH", "HOME", "TMPDIR", "LD_LIBRARY_PATH", "LD_PRELOAD", "PYTHONPATH", "JAVA_HOME")


@dataclass(frozen=True, slots=True)
class OperatorPod:
    """What the operator's Deployment gives its process.

    Attributes:
        manifest: a pod with only the operator's container. None: there is no Deployment.
        arguments: are appended to the command.
        certificate: the files of a serving certificate, by name.
        webhook_ports: the operator has started when it listens on these ports.
        has_webhooks: webhooks lead to the operator, and trust only ``certificate``.
        names_certificates: the operator looks for its certificate in /tmp, whatever TMPDIR says.
    """

    manifest: Manifest | None = None
    arguments: list[str] = field(default_factory=list)
    certificate: dict[str, str] = field(default_factory=dict)
    webhook_ports: list[int] = field(default_factory=list)
    has_webhooks: bool = False
    names_certificates: bool = False


def names_certificates(program: str, settings: Sequence[str]) -> bool:
    """Whether a program, its arguments or its variables contain the usual path of the webhook certificate."""
    path = os.path.dirname(_CERTIFICATES)
    try:
        with open(program, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            is_in_program = content.find(path.encode()) >= 0
    except OSError, ValueError:  # the program is empty, or may only be executed
        is_in_program = False
    return is_in_program or any(path in one for one in settings)


@functools.cache
def mount_problem() -> str:
    """Return why a process cannot get a mount namespace here, or an empty text if it can."""
    with tempfile.TemporaryDirectory(prefix="quarterdeck-") as folder:
        (root := Path(folder, "root")).mkdir()
        words = [*_LAUNCHER, str(root), folder, _ACCOUNT, folder, _CERTIFICATES, "--"]
        try:
            done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=_MOUNT_S)
        except subprocess.TimeoutExpired:
            return f"mounting takes more than {_MOUNT_S:g} s"
    return (done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}") if done.returncode else ""


class OperatorSandbox:
    """The pod of one operator, with its files in ``folder``. ``namespace`` is for a pod that names none."""

    def __init__(self, replicas: InProcessReplicas, pod: OperatorPod, namespace: str, folder: Path) -> None:
        self._replicas = replicas
        self._given = pod
        self._folder = folder
        self._pod = _parsed(pod.manifest or {"spec": {"containers": [{}]}})
        self._pod.metadata.uid = "operator"
        self.namespace = self._pod.metadata.namespace = self._pod.metadata.namespace or namespace
        self._layout = Layout(folder)
        # A container without limits gets these from the downward API, often as GOMAXPROCS and GOMEMLIMIT.
        allocatable = {"cpu": str(os.cpu_count() or 1), "memory": str(psutil.virtual_memory().total)}
        self._facts = LocalPodInfo("node-1", "127.0.0.1", POD_ADDRESS, folder, "", allocatable)
        self._sources = ApiSources(cast(SourceClient, _ClusterReader(replicas)), SystemClock())
        self._volumes = PodVolumes(self._layout, self._sources, SystemClock())
        self._revision = 0

    async def prepare(self, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Write the files for a start of the operator. Return its command line and variables. Raises ConfigError."""
        try:
            if self._given.manifest and not self._revision:
                await self._take_identity()
            self._revision = self._replicas.one().app.kv.revision
            variables = await self._variables() if self._given.manifest else _unless_set(_LOCAL_MODE)
            await self._volumes.make(self._pod, self._facts)
            mounts = mounts_of(self._layout, self._pod, self._pod.spec.containers[0], variables)
        except ContainerConfigError as error:
            raise ConfigError(f"the pod of the operator's Deployment cannot start: {error}") from None
        words = [*command, *(expand(one, variables) for one in self._given.arguments)]
        # A mount must not hide the program or the trial's files, and a volume no file that the user's command names.
        needed = [_TMP, ".", str(self._folder), shutil.which(command[0]) or "."]
        named = [path for word in command if "/" in (path := word.rpartition("=")[2]) and os.path.exists(path)]
        sources = {one.path: one.source / one.inside for one in mounts if not _hides(one.path, [*needed, *named])}
        sources = {target: source for target, source in sources.items() if source.exists()}
        folders = [os.path.abspath(one) for one in _FOLDER_FLAG.findall(" ".join(words))]
        for target in (_CERTIFICATES, *folders):
            if not _hides(target, needed) and not any(_overlap(target, one) for one in sources):
                is_users = not self._given.has_webhooks and any(Path(target).glob("*"))
                sources[target] = Path(target) if is_users else self._certificate_folder(words)
        sources[_ACCOUNT] = self._write("account", {"namespace": self.namespace})
        variables = {name: value for name, value in variables.items() if name not in _IMAGE_VARIABLES}
        if mount_problem():
            return self._without_mounts(words, variables, sources)
        # A mount point in /tmp makes new files there private, and each restart would lose them. TMPDIR avoids that.
        wanted = [*folders, *(one.path for one in mounts)]
        needs_tmp = self._given.has_webhooks or self._given.names_certificates
        if needs_tmp or any(_overlap(_CERTIFICATES, one) for one in wanted):
            variables["TMPDIR"] = _TMP
        else:
            variables |= self._temporary_folder(sources)
            sources.pop(_CERTIFICATES, None)
        pairs = [str(word) for target, source in sources.items() for word in (source, target)]
        return [*_LAUNCHER, str(self._write("root", {})), *pairs, "--", *words], variables

    async def refresh(self) -> None:
        """Update the mounted Secrets and ConfigMaps, as a kubelet does."""
        if self._revision and self._revision != (revision := self._replicas.one().app.kv.revision):
            self._revision = revision
            await self._volumes.refresh(self._pod, self._facts, self._sources)

    async def _take_identity(self) -> None:
        """Take the name of the Deployment's simulated pod, because some operators read their own Pod."""
        own = self._pod.metadata
        for one in (await self._replicas.one().app.client.list(Pod, namespace=self.namespace)).items:
            if one.metadata.name.startswith(own.name[:40]) and own.labels.items() <= one.metadata.labels.items():
                own.name, own.uid = one.metadata.name, one.metadata.uid
                return

    async def _variables(self) -> dict[str, str]:
        pod, container = self._pod, self._pod.spec.containers[0]
        config_maps = {name: await self._sources.config_map(pod, name) for name in config_maps_of(container)}
        secrets = {name: await self._sources.secret(pod, name) for name in secrets_of(container)}
        variables = build_env(pod, container, self._facts, config_maps, secrets)
        declared = {one.name for one in container.env}
        declared |= {key for one in (*config_maps.values(), *secrets.values()) if one for key in one.data}
        return {
            name: os.environ.get(name, value) if name != "HOSTNAME" else value
            for name, value in variables.items()
            if name in declared or name not in _AGENT_VARIABLES
        }

    def _certificate_folder(self, words: Sequence[str]) -> Path:
        files = dict(self._given.certificate)
        for part, name in _FILE_FLAG.findall(" ".join(words)) if files else ():
            files[name] = files["tls.key" if part == "key" else "tls.crt"]
        return self._write("certificates", files)

    def _write(self, name: str, files: Mapping[str, str]) -> Path:
        """Create a folder with files, unless it exists. The operator may have replaced them since."""
        if not (folder := self._folder / name).exists():
            folder.mkdir(parents=True)
            for file, text in files.items():
                (folder / file).write_text(text)
        return folder

    def _temporary_folder(self, sources: Mapping[str, Path]) -> dict[str, str]:
        """Link the sources for /tmp into a folder of the trial, and return the variables that name this folder."""
        temporary = self._write("tmp", {})
        for target in sorted(one for one in sources if one.startswith(f"{_TMP}/")):
            if not os.path.lexists(link := temporary / os.path.relpath(target, _TMP)):
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(sources[target])
        variables = {"TMPDIR": str(temporary)}
        if os.statvfs(temporary).f_flag & os.ST_NOEXEC:  # as /dev/shm in Docker; `go run` starts its program from there
            variables["GOTMPDIR"] = os.environ.get("GOTMPDIR") or tempfile.gettempdir()
        return variables

    def _without_mounts(
        self, words: list[str], variables: dict[str, str], sources: dict[str, Path]
    ) -> tuple[list[str], dict[str, str]]:
        """Offer the files through TMPDIR, and replace their paths in arguments and variables."""
        targets = "|".join(map(re.escape, sorted(sources, key=len, reverse=True)))

        def moved(text: str) -> str:
            return re.sub(rf"(?<![^=,\s])({targets})(?![^/,\s])", lambda found: str(sources[found[1]]), text)

        variables = {name: moved(value) for name, value in variables.items()}
        return [words[0], *map(moved, words[1:])], variables | self._temporary_folder(sources)


class _ClusterReader:
    """The part of ``SourceClient`` that the volumes of :func:`_parsed` need."""

    def __init__(self, replicas: InProcessReplicas) -> None:
        self._replicas = replicas

    async def get_for_pod(
        self, resource: str, namespace: str, name: str, *, for_pod: str, serializable: bool = False
    ) -> api_pb2.Object:
        asked = api_pb2.GetRequest(resource=resource, namespace=namespace, name=name, serializable=True)
        return await self._replicas.one().app.api.get(asked)


def _parsed(manifest: Manifest) -> Pod:
    """Read a pod. Volumes that do not come from objects become empty folders, so no path of the machine is mounted.
    A hostPath is left out where the machine has something at its mount path, such as /etc/localtime."""

    def supported(volume: dict[str, Any]) -> dict[str, Any]:
        if projected := volume.get("projected"):
            sources = [one for one in projected.get("sources") or () if not one.keys().isdisjoint(_FROM_OBJECTS)]
            return volume | {"projected": projected | {"sources": sources}}
        return {"name": volume["name"], "emptyDir": {}} if volume.keys().isdisjoint(_FROM_OBJECTS) else volume

    spec = manifest["spec"] | {"volumes": [supported(one) for one in manifest["spec"].get("volumes", ())]}
    pod = Pod()
    MessageReader(unknown=[]).read(manifest | {"spec": spec}, pod)  # the API has validated the Deployment
    of_host = {one["name"] for one in manifest["spec"].get("volumes", ()) if one.get("hostPath")}
    del pod.spec.containers[0].volumeDevices[:]
    mounts = pod.spec.containers[0].volumeMounts
    for mount in [one for one in mounts if one.name in of_host and os.path.exists(one.mountPath)]:
        mounts.remove(mount)
    return pod


def _unless_set(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in os.environ}


def _hides(target: str, paths: Sequence[str]) -> bool:
    """Whether a mount at ``target`` would cover one of the paths, or the file to which it links."""
    places = (place(one) for one in paths for place in (os.path.abspath, os.path.realpath))
    return any(Path(one).is_relative_to(target) for one in places)


def _overlap(one: str, other: str) -> bool:
    return Path(one).is_relative_to(other) or Path(other).is_relative_to(one)
