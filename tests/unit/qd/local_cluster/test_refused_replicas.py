"""The advice for a replica that cannot start is not to start it again."""

from __future__ import annotations

import pytest

from tests.unit.qd.local_cluster.losses_support import advice_of, cluster_with

DAMAGED = "quarterdeck: replica r1 stopped: log segment 1.wal is damaged at offset 7: checksum mismatch"
REFUSED = "quarterdeck: replicas/r1 is superseded: r3 has reported that this member has lost its log"
DISK_FULL = "quarterdeck: replica r1 stopped: cannot write 1.wal: No space left on device"


@pytest.mark.parametrize(
    ("last_lines", "advice"),
    [
        ([DAMAGED], "Its data is damaged. Run `qd local up`"),
        ([DAMAGED] * 2, "qd recover --data-dir"),
        ([DAMAGED] * 3, "qd snapshot restore"),
        ([REFUSED], "Run `qd local up`"),
        ([DISK_FULL], "Run `qd local start r1`"),
        ([f"{DAMAGED}\nevent=stopped"], "Run `qd local start r1`"),
    ],
)
def test_the_advice_depends_on_why_the_replicas_have_ended(tmp_path, last_lines, advice):
    cluster = cluster_with(tmp_path, "replicas/r1/wal", "replicas/r2/wal", "replicas/r3/wal")
    for number, line in enumerate(last_lines, start=1):
        cluster.processes.log_path(f"r{number}").write_text(f"{line}\n")
    assert advice in advice_of(cluster)["r1"]
