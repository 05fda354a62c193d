"""Helpers that ``test_volumes`` shares with other test files."""

from __future__ import annotations

import os
from pathlib import Path

from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod, Secret, ServiceAccountTokenProjection
from node.layout import Layout
from node.rules.environment import LocalPodInfo
from node.storage.pod_sources import BoundVolume, NotNowError
from node.storage.volumes import PodVolumes
from tests.unit.node.support import make_pod
from tests.unit.node.virtual import VirtualClock

FACTS = LocalPodInfo("node-1", "127.0.0.1", "127.130.1.2", Path("/v"), "/bin")


class Objects:
    """The objects of a control plane that is sometimes unavailable."""

    def __init__(self) -> None:
        self.config_maps: dict[str, ConfigMap] = {}
        self.secrets: dict[str, Secret] = {}
        self.token_text: str | None = "t1"
        self.volumes: dict[str, BoundVolume] = {}
        self.silent = False

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None:
        self._answer()
        return self.config_maps.get(name)

    async def secret(self, pod: Pod, name: str) -> Secret | None:
        self._answer()
        return self.secrets.get(name)

    async def token(self, pod: Pod, wanted: ServiceAccountTokenProjection) -> str | None:
        self._answer()
        return self.token_text

    async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
        self._answer()
        return self.volumes.get(claim)

    def _answer(self) -> None:
        if self.silent:
            raise NotNowError("no replica answers")


class Volumes:
    """The volumes of the pod ``a``."""

    def __init__(self, tmp_path: Path) -> None:
        self.pod = make_pod("a")
        self.layout = Layout(tmp_path)
        self.objects = Objects()
        self.clock = VirtualClock()
        self._made = PodVolumes(self.layout, self.objects, self.clock)

    async def make(self) -> None:
        await self._made.make(self.pod, FACTS)

    async def refresh(self) -> None:
        await self._made.refresh(self.pod, FACTS, self.objects)

    def path(self, name: str) -> Path:
        return self.layout.volume(self.pod.metadata.uid, name)

    def held(self, name: str) -> dict[str, tuple[str, int]]:
        """Text and mode of the files that programs see, by path."""
        root = self.path(name)
        files = (Path(parent) / one for parent, _, names in os.walk(root / "..data") for one in names)
        seen = (root / file.relative_to(root / "..data") for file in files)
        return {str(one.relative_to(root)): (one.read_text(), one.stat().st_mode & 0o777) for one in seen}
