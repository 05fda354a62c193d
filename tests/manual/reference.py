"""Writes the generated pages of docs/reference: ``make docs``. A test checks that they are up to date."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tests.api_diff import report as api_agreement
from tests.conformance import page as conformance
from tests.controller_diff import page as controller_agreement
from tests.kubelet_diff import page as kubelet_agreement
from tests.manual import commands, experiments, grpc_services, kinds, limits, metrics, ports, python_names
from tests.manual.markdown import generated_page
from tests.tidy.sources import ROOT

FOLDER = ROOT / "docs" / "reference"
#: Each file, and the function that yields its headings, paragraphs and tables.
GENERATORS: dict[str, Callable[[], Iterable[str]]] = {
    "api-agreement.md": lambda: [*api_agreement.blocks(), *controller_agreement.blocks(), *kubelet_agreement.blocks()],
    "commands.md": commands.commands_page,
    "conformance.md": conformance.blocks,
    "experiments.md": experiments.page,
    "flags.md": commands.flags_page,
    "grpc-services.md": grpc_services.page,
    "kinds.md": kinds.page,
    "limits.md": limits.page,
    "metrics.md": metrics.page,
    "ports.md": ports.page,
    "python.md": python_names.page,
}

if __name__ == "__main__":
    for name, generator in GENERATORS.items():
        (FOLDER / name).write_text(generated_page(generator()), encoding="utf-8")
