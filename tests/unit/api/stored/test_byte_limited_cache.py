"""The cache evicts values when it reaches its limit in bytes."""

from __future__ import annotations

from controlplane.base.byte_limited_cache import ByteLimitedCache, VersionCache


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


def test_large_versions_stay_only_if_they_are_needed_again():
    cache, size = VersionCache[str](16 << 20), 100_000
    cache.keep("small", "made", 100)
    for version in range(1_000):
        cache.keep(version, "made", size)
    assert cache.get("small") == cache.get(999) == "made"
    assert sum(cache.get(version) is not None for version in range(1_000)) == 10

    for version in range(100):
        cache.keep(version, "made again", size)
    assert all(cache.get(version) == "made again" for version in range(100))
