"""Checks the nesting depth and the aliases of a YAML text before it is loaded.

Nested aliases or merge keys can expand a few hundred bytes into billions of values. So this module first reads the
parser's events. That needs no recursion, unlike composing and constructing the values.
"""

from __future__ import annotations

from typing import Any, Final

import yaml

__all__ = ["ALIASED_MAX", "check_yaml"]

#: Maximum number of values that all aliases of one text may expand to.
ALIASED_MAX: Final = 100_000


def check_yaml(text: str | bytes, *, depth_max: int, aliased_max: int = ALIASED_MAX) -> None:
    """Check that a YAML text is within the limits.

    Raises:
        yaml.YAMLError: the text is not valid YAML, is nested too deeply, has aliases that expand to too many values, or
        has an alias that contains itself. ``problem_mark`` contains the position.
    """
    #: The anchor of every open collection and the number of its values so far. The outermost collection comes first.
    opened: list[tuple[str | None, int]] = []
    sizes: dict[str, int] = {}
    aliased = 0
    for event in yaml.parse(text, Loader=yaml.CSafeLoader):
        match event:
            case yaml.DocumentStartEvent():
                sizes.clear()
                continue
            case yaml.CollectionStartEvent():
                opened.append((event.anchor, 1))
                if len(opened) > depth_max:
                    raise _refused(event, f"nested deeper than {depth_max} levels")
                if event.anchor is not None:
                    sizes.pop(event.anchor, None)  # the name now belongs to the new value
                continue
            case yaml.CollectionEndEvent():
                anchor, size = opened.pop()
            case yaml.ScalarEvent():
                anchor, size = event.anchor, 1
            case yaml.AliasEvent():
                anchor, size = None, sizes.get(str(event.anchor), 0)
                if any(event.anchor == name for name, _ in opened):
                    raise _refused(event, f"the alias *{event.anchor} refers to a value that contains it")
                aliased += size
                if aliased > aliased_max:
                    raise _refused(event, f"the aliases expand to more than {aliased_max} values")
            case _:
                continue
        if anchor is not None:
            sizes[anchor] = size
        if opened:
            name, count = opened[-1]
            opened[-1] = (name, count + size)


def _refused(event: Any, problem: str) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
