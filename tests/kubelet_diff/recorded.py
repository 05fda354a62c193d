"""Histories on which we once differed, each in a file with the facts that each step changed on the kubelet."""

from __future__ import annotations

import json
from itertools import accumulate, pairwise
from pathlib import Path

FOLDER = Path(__file__).with_name("answers")


def save(file, outcome):
    changes = [
        {key: new.get(key) for key in sorted(old | new) if old.get(key) != new.get(key)}
        for old, new in pairwise([{}, *outcome.answers])
    ]
    steps = ",\n  ".join(map(json.dumps, outcome.history))
    file.write_text(f'{{\n"history": [\n  {steps}\n],\n"kubelet": {json.dumps(changes, indent=1)}\n}}\n')


def load(file):
    """Return the history, and the kubelet's states."""
    content = json.loads(file.read_text())
    states = accumulate(content.get("kubelet", ()), dict.__or__)
    return content["history"], [{key: value for key, value in one.items() if value is not None} for one in states]
