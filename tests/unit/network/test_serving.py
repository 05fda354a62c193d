"""The report of an agent about the movable addresses is never outdated."""

from __future__ import annotations

from pathlib import Path

from controlplane.network.serving import ServingReport, report_path

BOTH = ("10.0.0.100", "10.0.0.101")


def test_a_report_is_replaced_even_if_no_new_file_can_be_written(tmp_path: Path) -> None:
    path = report_path(tmp_path)
    ServingReport(served=BOTH).save(path)
    path.with_suffix(".new").symlink_to("/dev/full")
    ServingReport(is_cordoned=True).save(path)
    assert ServingReport.load(path) == ServingReport(is_cordoned=True)


def test_after_a_crash_only_the_kernel_serves() -> None:
    assert ServingReport(served=BOTH, served_by_kernel=BOTH[1:]).orphaned().served == BOTH[1:]


def test_a_report_of_another_release_is_read(tmp_path: Path) -> None:
    report_path(tmp_path).write_text('{"served": ["10.0.0.100"], "newer": 1}')
    assert ServingReport.load(report_path(tmp_path)) == ServingReport(served=BOTH[:1])
