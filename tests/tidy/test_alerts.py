"""The alerts in deploy/: each fires when it should, none fires only because a process has started, and all use existing
metrics."""

from __future__ import annotations

import re
import subprocess

import pytest
import yaml

from tests.manual.metrics import declarations
from tests.tidy.sources import ROOT

RULES, CASES = ROOT / "deploy" / "alerts.yml", ROOT / "deploy" / "alerts.test.yml"


@pytest.mark.needs("promtool", "prometheus")
def test_each_alert_fires_rightly_and_none_after_a_start() -> None:
    """Regression: after a restart, every alert that the manual recommended was a false alarm."""
    done = subprocess.run(["promtool", "test", "rules", str(CASES)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool", "prometheus")
def test_the_configuration_with_fixed_targets_is_valid() -> None:
    subprocess.run(["promtool", "check", "config", ROOT / "deploy" / "prometheus.yml"], check=True, capture_output=True)


def test_each_alert_has_a_case_a_way_out_and_metrics_that_exist() -> None:
    rules = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
    cases = {case["name"] for case in yaml.safe_load(CASES.read_text())["tests"]}
    made = {one.name for one in declarations()}
    for rule in rules:
        assert rule["alert"] in cases
        assert rule["annotations"].keys() == {"summary", "action"}
        named = set(re.findall(r"quarterdeck_[a-z_]+", rule["expr"]))
        assert {name.removesuffix("_bucket") for name in named} <= made


def test_each_alert_names_a_section_of_the_manual_that_exists() -> None:
    for rule in (rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]):
        page, _, section = rule["annotations"]["action"].rpartition(" See ")[2].partition("#")
        headings = re.findall(r"^#+ (.+)", (ROOT / page).read_text(), re.MULTILINE)
        assert section in {"", *(heading.lower().replace(" ", "-") for heading in headings)}, rule["alert"]


def test_every_cause_of_the_diagnosis_has_an_alert() -> None:
    """The general rule fires for all causes, except those whose own rules are listed here."""
    own = {
        "no_leader": "NoLeader", "states_differ": "StatesDiffer", "store_nearly_full": "StoreNearlyFull",
        "replica_slow": "LoopSlow", "requests_refused": "RequestsRefused", "inbox_drops": "InboxDrops",
        "archive_behind": "ArchiveBehind", "nodes_silent": "NodesSilent",
        "certificate_expires": "CertificateExpires", "certificate_refused": "CertificateNotTaken",
        "link_down": "LinkDown", "manager_stalled": "ManagerStalled",
    }  # fmt: skip
    rules = {rule["alert"]: rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]}
    excepted = "|".join(re.findall(r'cause!~"([^"]*)"', rules["QuarterdeckProblem"]["expr"])).split("|")
    assert sorted(excepted) == sorted(own)
    assert {f"Quarterdeck{name}" for name in own.values()} <= rules.keys()
    files = [*ROOT.glob("controlplane/diagnosis/*.py"), ROOT / "controlplane/replica/manager_link.py"]
    sources = "".join(path.read_text() for path in files)
    assert [cause for cause in own if f'"{cause}"' not in sources] == []
