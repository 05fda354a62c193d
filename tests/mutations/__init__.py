"""Mutations: small deliberate faults in the source, each of which a test of CI must catch.

``python -m tests.mutations`` applies each mutation to a temporary copy of the source, and shows the test that fails.
To add a mutation, add a table to any ``.toml`` file in this folder, or to a new one::

    [expired-lease-keeps-its-keys]
    rule = "The keys of a lease are deleted with the lease."
    package = "controlplane.store"
    old = "text that occurs exactly once in the package"
    new = "text that breaks the rule"

The optional ``caught_by`` lists the tests that are tried first: pytest IDs, or ``"simulator"`` for the seeds of ``make
test``. Without it, the command searches the tests of the package. The package may also be a library.

The other broken builds test the checks and not the test suite. ``tests/sim/test_broken_builds.py`` shows that each
invariant of the simulator can fail, and ``tests/broken`` shows the same for the verdicts of experiments.
"""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

__all__ = ["ROOT", "SIMULATOR", "Mutation", "MutationError", "folder_of", "load"]

ROOT = Path(__file__).resolve().parents[2]
#: The name in ``caught_by`` for the random seeds of ``python -m tests.sim`` that ``make test`` runs.
SIMULATOR = "simulator"


class MutationError(Exception):
    """A mutation cannot be read, applied or judged."""


@dataclass(frozen=True, slots=True)
class Mutation:
    """A replacement of the text ``old`` by ``new`` in one module of ``package``, which breaks ``rule``."""

    name: str
    rule: str
    package: str
    old: str
    new: str
    caught_by: tuple[str, ...] = ()

    def locate(self, folder: Path) -> Path:
        """Return the file with the old text. ``folder`` is the top-level package, or a copy of it.

        Raises:
            MutationError: the text does not occur exactly once, or the changed module is not valid Python.
        """
        paths = sorted(folder.joinpath(*self.package.split(".")[1:]).rglob("*.py"))
        found = [path for path in paths for _ in range(path.read_text().count(self.old))]
        if len(found) != 1:
            raise MutationError(
                f"the old text of {self.name} occurs {len(found)} times in {self.package} and must occur once; "
                "update the mutation in tests/mutations"
            )
        try:
            compile(found[0].read_text().replace(self.old, self.new), found[0], "exec")
        except SyntaxError as error:
            raise MutationError(f"the new text of {self.name} is not valid Python: {error}") from error
        return found[0]

    @property
    def top_package(self) -> str:
        return self.package.partition(".")[0]


def folder_of(top_package: str) -> Path:
    """Return the folder of a top-level package: in the checkout, or where the library is installed."""
    if (ROOT / top_package).is_dir():
        return ROOT / top_package
    spec = find_spec(top_package)
    if spec is None or not spec.submodule_search_locations:
        raise MutationError(f"there is no package {top_package}")
    return Path(spec.submodule_search_locations[0])


def load(folder: Path = Path(__file__).parent) -> dict[str, Mutation]:
    """Read the mutations of all TOML files in a folder. Raises MutationError."""
    mutations: dict[str, Mutation] = {}
    for path in sorted(folder.glob("*.toml")):
        try:
            for name, table in tomllib.loads(path.read_text()).items():
                if name in mutations:
                    raise MutationError(f"{path}: another file also has a mutation named {name}")
                mutations[name] = Mutation(name, **{**table, "caught_by": tuple(table.get("caught_by", ()))})
        except (tomllib.TOMLDecodeError, TypeError) as error:
            raise MutationError(f"{path}: {error}") from error
    return mutations
