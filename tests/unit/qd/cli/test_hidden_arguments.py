"""Secrets in a command line disappear from the list of processes."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

SECRET = "s" * 26
TOKEN = f"abcdef.{SECRET}.{'a' * 56}"
SHOW = """
import json, sys
from controlplane.qd.cli.hidden_arguments import hide_secrets
print(json.dumps([hide_secrets(), sys.argv[1:], open("/proc/self/cmdline").read().split("\\0")[3:-1]]))
"""


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        (f"join 192.0.2.1 --token {TOKEN} --name m2", TOKEN),
        (f"join --token={TOKEN[:-3]}", TOKEN[:-3]),
        (f"token revoke {TOKEN}", SECRET),
        ("token revoke abcdef.0123456789abcdef --yes", "0123456789abcdef"),
        ("chaos app --url https://alice:pass/wörd@shop.example/", "pass/wörd"),
        ("join 192.0.2.1 --token-file - --config quarterdeck.yaml", ""),
    ],
)
def test_only_the_program_itself_still_sees_a_secret(line: str, secret: str) -> None:
    done = subprocess.run([sys.executable, "-c", SHOW, *line.split()], capture_output=True, check=True)
    hidden = line.replace(secret, "x" * len(secret.encode())).split()
    assert (json.loads(done.stdout), done.stderr) == ([line.split(), hidden, hidden], b"")
