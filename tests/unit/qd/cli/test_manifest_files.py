"""Manifest files for commands, in the encodings that people save."""

from __future__ import annotations

import json

import pytest

from controlplane.qd.cli_common.manifests import read_manifests


@pytest.mark.parametrize("divider", ["---\n", "--- \n", "--- # next\n", "---\r\n"])
def test_more_text_than_is_parsed_at_once_is_read_document_by_document(tmp_path, divider):
    one = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: big-%d}\ndata:\n  x: |\n" + "    line of text\n" * 60_000
    file = tmp_path / "big.yaml"
    file.write_bytes(divider.join(one % number for number in range(6)).encode())
    found = read_manifests([file])
    assert [manifest["metadata"]["name"] for _, manifest in found.found] == [f"big-{n}" for n in range(6)]
    assert found.faults == ()


def test_more_json_than_is_parsed_at_once_is_read_value_by_value(tmp_path):
    def one(number: int) -> str:
        metadata = {"name": f"big-{number}"}
        return json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"x": "y" * 900_000}})

    file = tmp_path / "big.json"
    file.write_text("\n".join(map(one, range(6))))
    found = read_manifests([file])
    assert [manifest["metadata"]["name"] for _, manifest in found.found] == [f"big-{n}" for n in range(6)]
