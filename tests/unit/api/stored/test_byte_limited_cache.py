"""The cache evicts values when it reaches its limit in bytes."""

from __future__ import annotations

from controlplane.base.byte_limited_cache import ByteLimitedCache


def test_the_oldest_entry_is_evicted_first() -> None:
    kept = ByteLimitedCache[str](3_000)
    for key in "abc":
        assert kept.keep(key, key.upper(), 1_000) == key.upper()
    assert [kept.get(key) for key in "abc"] == [None, "B", "C"]


def test_many_small_entries_use_no_more_memory_than_a_few_large_ones() -> None:
    """Regression: objects of 100 bytes used three times the configured memory."""
    kept = ByteLimitedCache[int](100_000)
    for n in range(1_000):
        kept.keep(n, n, 10)
    assert sum(kept.get(n) is not None for n in range(1_000)) < 300
