"""The recorded counts, and how new counts compare with them."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.work.meter import UNITS, Counts

__all__ = ["RECORDED", "Operations", "by_module", "details", "differences", "load", "save", "table"]

RECORDED: Final = Path(__file__).with_name("recorded.json")
#: How far a count may rise, and how far it may fall before the record is too high to detect a rise.
_RISE_MAX, _FALL_MAX = 0.05, 0.10
_MODULES_SHOWN: Final = 5

Operations = Mapping[str, Counts]


def load(file: Path = RECORDED) -> Operations:
    operations: Operations = json.loads(file.read_text())
    return operations


def save(operations: Operations, file: Path = RECORDED) -> None:
    """Record the counts of each module."""
    modules = {name: {unit: by_module(counts[unit]) for unit in counts} for name, counts in operations.items()}
    file.write_text(json.dumps(modules, indent=1, sort_keys=True) + "\n")


def by_module(functions: Mapping[str, int]) -> dict[str, int]:
    modules: defaultdict[str, int] = defaultdict(int)
    for function, count in functions.items():
        modules[function.partition(":")[0]] += count
    return dict(modules)


def differences(recorded: Operations, counted: Operations) -> list[str]:
    """Describe each count that is too far from its record, with the modules that changed most."""
    found = []
    for operation in {**counted, **recorded}:
        for unit in UNITS:
            old, new = (by_module(one.get(operation, {}).get(unit, {})) for one in (recorded, counted))
            before, after = sum(old.values()), sum(new.values())
            if before * (1 - _FALL_MAX) <= after <= before * (1 + _RISE_MAX):
                continue
            sign, verb = (1, "rose") if after > before else (-1, "fell")
            changes = sorted((sign * (old.get(name, 0) - new.get(name, 0)), name) for name in {*old, *new} if name)
            modules = [f"{name} {-sign * change:+,}" for change, name in changes[:_MODULES_SHOWN] if change < 0]
            where = f" ({', '.join(modules)})" if modules else ""
            found.append(f"{operation}: {unit} {verb} from {before:,} to {after:,}{where}")
    return found


def table(counted: Operations, recorded: Operations) -> str:
    """Return a row for each operation. A count that differs from its record by 1 % or more shows the change."""
    rows = [["operation", *UNITS]]
    for operation, counts in counted.items():
        rows.append([operation])
        for unit in UNITS:
            before, after = (sum(one.get(unit, {}).values()) for one in (recorded.get(operation, {}), counts))
            change = f" ({after / before - 1:+.0%})" if before and abs(after / before - 1) >= 0.01 else ""
            rows[-1].append(f"{after:,}{change}")
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "\n".join(
        "  ".join([name.ljust(first), *map(str.rjust, cells, widths, strict=False)]) for name, *cells in rows
    )


def details(counts: Counts) -> str:
    """Return the counts of one operation by unit, module and function, the largest first."""
    lines = []
    for unit in UNITS:
        functions = sorted(counts.get(unit, {}).items(), key=lambda item: (-item[1], item[0]))
        lines.append(f"{sum(count for _, count in functions):10,} {unit}")
        for module, total in sorted(by_module(dict(functions)).items(), key=lambda item: -item[1]):
            if module:
                lines.append(f"{total:14,} {module}")
                lines += [f"{n:18,} {name.partition(':')[2]}" for name, n in functions if name.startswith(module)]
    return "\n".join(lines)
