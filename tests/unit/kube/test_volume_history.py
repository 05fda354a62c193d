"""The histories of volumes."""

from __future__ import annotations

from controlplane.kube.volume_history import ReplacedFiles, retired_handle


def test_a_directory_that_an_earlier_release_has_replaced_keeps_its_name() -> None:
    assert retired_handle("pvc-1", ReplacedFiles.from_json({"timeMs": 7})) == "pvc-1.replaced-7"
