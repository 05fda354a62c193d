"""No cleanup can replace a cancellation with its own error. See ``controlplane.base.event_loop.cancellation``."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.tidy.sources import ROOT, modules

GUARD = re.compile(r"keep_cancellation\(.*\)|(contextlib\.)?suppress\(Exception\)")
#: These raise nothing but a cancellation.
CANNOT_FAIL = re.compile(
    r"await (asyncio\.wait\(.*|.*return_exceptions=True\).*|(client|channel|pool)\.close\(\)|process\.wait\(\))"
)


def runs_unguarded(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and the nodes within it, except for the bodies of guards."""
    if isinstance(node, ast.With) and any(GUARD.fullmatch(ast.unparse(item.context_expr)) for item in node.items):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        yield from runs_unguarded(child)


def cleanups(block: ast.Try) -> Iterator[ast.stmt]:
    """Yield the statements that run while a cancellation passes."""
    yield from block.finalbody
    for handler in block.handlers:
        if handler.type is None or re.search("CancelledError|BaseException", ast.unparse(handler.type)):
            yield from handler.body


def risky_lines(source: str) -> list[int]:
    nodes = list(runs_unguarded(ast.parse(source)))
    statements = [statement for node in nodes if isinstance(node, ast.Try) for statement in cleanups(node)]
    waits = (ast.Await, ast.AsyncWith, ast.AsyncFor)
    found = [node for statement in statements for node in runs_unguarded(statement) if isinstance(node, waits)]
    groups = [node for node in nodes if isinstance(node, ast.Attribute) and node.attr == "TaskGroup"]
    return sorted({node.lineno for node in (*found, *groups) if not CANNOT_FAIL.fullmatch(ast.unparse(node))})


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("try: await work()\nfinally: await write_status()", [2]),
        ("try: await work()\nexcept asyncio.CancelledError:\n await undo()\n raise", [3]),
        ("async with asyncio.TaskGroup(): pass", [1]),
        ("try: await work()\nfinally:\n with keep_cancellation(): await write_status()", []),
        ("try: await work()\nexcept OSError: await write_status()", []),
    ],
)
def test_the_search_finds_only_risky_cleanups(source: str, lines: list[int]) -> None:
    assert risky_lines(source) == lines


def test_every_cleanup_that_can_fail_keeps_a_cancellation() -> None:
    names = set(modules("controlplane", "node", "chaos", "quarterdeck")) - {
        "controlplane/base/event_loop/cancellation.py"
    }
    sources = {name: (ROOT / name).read_text() for name in sorted(names)}
    found = [f"{name}:{line}" for name, text in sources.items() if "await" in text for line in risky_lines(text)]
    assert found == [], "use keep_cancellation or TaskGroup of controlplane.base.event_loop.cancellation"
