"""The settings of an image are read as containerd reads them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from node.images.archive import ArchiveError, _image
from node.images.container import of_image
from node.images.store import Image
from node.runtime.base import ContainerConfig, CreateError

CONFIG = ContainerConfig("main", 0, "own:1", (), {})


def settings_of(configuration):
    return _image(json.dumps(configuration).encode(), [], frozenset()).settings


def test_keys_ignore_case_and_the_last_one_wins():
    configuration = {"config": {"user": "0", "User": "5", "USER": None}, "Config": {"volumes": {"/data": {}}}}
    assert settings_of(configuration) == {"User": "5", "Volumes": {"/data": {}}}


def test_an_image_that_an_earlier_release_has_stored_gets_its_user(tmp_path: Path):
    done, user = of_image(CONFIG, Image("", tmp_path, {"cmd": ["/app"], "user": "5:6", "env": ["A=b"]}))
    assert (done.argv, user.uid, user.gid, done.env["A"]) == (("/app",), 5, 6, "b")


def test_a_user_of_the_wrong_type_does_not_become_root(tmp_path: Path):
    with pytest.raises(CreateError, match="User in the image's configuration has the wrong type"):
        of_image(CONFIG, Image("", tmp_path, {"Cmd": ["/app"], "User": 1000}))
    with pytest.raises(ArchiveError, match="must be an object"):
        settings_of({"config": [{"User": "1000"}]})
