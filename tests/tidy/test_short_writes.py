"""No code ignores the count of a write that the kernel may cut short. See ``controlplane.base.files.whole_writes``."""

from __future__ import annotations

import ast
import re

from tests.tidy.sources import ROOT, modules, parsed

#: The files in which a short write is impossible or harmless, with the reason.
HARMLESS = {
    "chaos/faults/small_disk.py": "it writes until the disk is full",
    "chaos/run/watchdog.py": "one byte",
    "chaos/workload/stateful_pod.py": "an append must be one call, because other pods append too",
    "controlplane/base/security/key_loading.py": "OpenSSL refuses a pair whose key is cut off",
    "controlplane/qd/doctor/system.py": "the content is never read",
    "node/disk_check.py": "the content does not matter",
    "node/runtime/helper/main.py": "a process ID or a last message, to a pipe or as one packet",
    "node/runtime/keeper.py": "a number to a pipe, and 32 bytes that overwrite an allocated block",
    "node/runtime/logs.py": "the file is only read and truncated",
    "node/runtime/network_helper.py": "whole packets, and short lines to a pipe",
}


def is_unchecked(node: ast.AST) -> bool:
    if isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
        return ast.unparse(call.func) in ("os.write", "os.pwrite") and not isinstance(call.args[1], ast.Constant)
    if isinstance(node, ast.Call) and re.search(r"(open|TemporaryFile)$", ast.unparse(node.func)):
        text = ast.unparse(node)
        return bool(re.search(r"buffering=0|b', 0\)", text)) and "'rb'" not in text
    return False


def test_no_write_ignores_its_count() -> None:
    suspect = re.compile(r'os\.p?write\(|buffering=0|b", 0\)')
    names = [name for name in modules("controlplane", "node", "chaos") if suspect.search((ROOT / name).read_text())]
    assert {name for name in names if any(map(is_unchecked, ast.walk(parsed(name))))} <= HARMLESS.keys()
