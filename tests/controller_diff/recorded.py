"""Histories on which we once differed, each in a file with the state that Kubernetes reached."""

from __future__ import annotations

import json
from pathlib import Path

FOLDER = Path(__file__).with_name("answers")


def save(name, difference):
    parts = {"history": difference.history, "kubernetes": difference.wanted}
    lists = (f' "{part}": [\n  ' + ",\n  ".join(map(json.dumps, lines)) + "\n ]" for part, lines in parts.items())
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{name}.json").write_text("{\n" + ",\n".join(lists) + "\n}\n")


def load_all():
    return {file.stem: json.loads(file.read_text()) for file in sorted(FOLDER.glob("*.json"))}
