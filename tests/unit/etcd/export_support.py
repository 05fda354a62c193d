"""Helpers that ``test_export`` shares with other test files."""

from __future__ import annotations

from controlplane.etcd.database import BoltFile, BucketPlan

Buckets = dict[bytes, dict[bytes, bytes]]


def bolt(buckets: Buckets) -> bytes:
    plans = []
    for name, entries in sorted(buckets.items()):
        plan = BucketPlan(name)
        for key in sorted(entries):
            plan.add(key, len(entries[key]))
        plans.append(plan)
    file = BoltFile(plans)
    pages = [file.head()]
    for name, entries in sorted(buckets.items()):
        pages += file.bucket(name, sorted(entries.items()))
    pages.append(file.tail())
    data = b"".join(pages)
    assert len(data) == file.size_bytes
    return data
