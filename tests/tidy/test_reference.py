"""The generated pages of the manual are up to date, and their generators miss nothing."""

from __future__ import annotations

import inspect
import re

import pytest

from controlplane.client import ApiClient, GrpcClient
from tests.manual import metrics, python_names
from tests.manual.markdown import generated_page, prose, table
from tests.manual.reference import FOLDER, GENERATORS
from tests.tidy.sources import ROOT, modules


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_page_is_up_to_date(name: str) -> None:
    assert (FOLDER / name).read_text(encoding="utf-8") == generated_page(GENERATORS[name]()), "run make docs"


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_page_uses_the_words_of_kubernetes_users(name: str) -> None:
    """Write "CA" and "backup location". Names such as --new-authority and the message Goodbye stay."""
    text = re.sub(r"`[a-z-]+`|, goodbye,|#goodbye|in place\b", "", (FOLDER / name).read_text(encoding="utf-8"))
    assert re.findall(r"\b(?:(?i:authority|authorities|places?|holders?|bids?)|goodbye)\b", text) == []


def test_every_public_method_has_a_description() -> None:
    assert re.findall(r"^\| (.*) \|  \|$", "\n".join(python_names.page()), re.MULTILINE) == []


@pytest.mark.parametrize("client", [GrpcClient, ApiClient])
def test_every_call_of_a_client_says_what_it_returns_and_raises(client: type) -> None:
    methods = dict(inspect.getmembers(client, inspect.isfunction))
    calls = [name for name in methods if not name.startswith("_") and name != "with_field_manager"]
    summaries = {name: (inspect.getdoc(methods[name]) or "").partition("\n\n")[0].lower() for name in calls}
    assert len(summaries) > 10
    assert [name for name, text in summaries.items() if "return" not in text or "raises" not in text] == []


def test_every_metric_with_a_literal_name_is_on_the_page() -> None:
    declaration = re.compile(r'(?:Counter|Gauge|Histogram|MetricFamily)\(\s*"([a-z]+_[a-z_]+)"')
    sources = ((ROOT / module).read_text() for module in modules("controlplane", "node"))
    names = {name for source in sources for name in declaration.findall(source)}
    assert len(names) > 100
    page = (FOLDER / "metrics.md").read_text()
    assert [name for name in names if f"| `{name}` |" not in page and f"| `{name}_total` |" not in page] == []


def test_metrics_are_found_behind_constants_and_in_loops() -> None:
    source = """
PREFIX = "apiserver_"
LABELS = ("verb",)
Counter(f"{PREFIX}requests", "Requests.", (*LABELS, "code"))
for name, text, value in (("etcd_applied", "Entries.", store.applied), ("etcd_known", "Peers.", 2)):
    CounterMetricFamily(name, text, value=value)
"""
    assert set(metrics.declared_in(source)) == {
        metrics.Declaration("apiserver_requests_total", "counter", ("verb", "code"), "Requests."),
        metrics.Declaration("etcd_applied_total", "counter", (), "Entries."),
        metrics.Declaration("etcd_known_total", "counter", (), "Peers."),
    }


def test_help_texts_cannot_break_the_markdown() -> None:
    row = prose("``a|b`` or <c>,\n  *")
    assert table(["head"], [[row]]).splitlines()[-1] == r"| `a\|b` or \<c>, \* |"
