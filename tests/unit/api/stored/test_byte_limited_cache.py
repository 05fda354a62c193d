"""The cache evicts values when it reaches its limit in bytes."""

from __future__ import annotations

from prometheus_client import REGISTRY

from controlplane.base.byte_limited_cache import ByteLimitedCache, CacheBudget


def test_the_oldest_entry_is_evicted_first() -> None:
    kept = ByteLimitedCache[str](3_000, "test_order", CacheBudget(1 << 20))
    for key in "abc":
        assert kept.keep(key, key.upper(), 1_000) == key.upper()
    assert [kept.get(key) for key in "abc"] == [None, "B", "C"]


def test_many_small_entries_use_no_more_memory_than_a_few_large_ones() -> None:
    """Regression: objects of 100 bytes used three times the configured memory."""
    kept = ByteLimitedCache[int](100_000, "test_small", CacheBudget(1 << 20))
    for n in range(1_000):
        kept.keep(n, n, 10)
    assert sum(kept.get(n) is not None for n in range(1_000)) < 300


def test_the_largest_cache_gives_way_when_the_budget_is_used_up() -> None:
    budget = CacheBudget(14_000)
    large, small = (ByteLimitedCache[int](1 << 20, name, budget) for name in ("test_large", "test_few"))
    for n in range(10):
        large.keep(n, n, 1_000)
    for n in range(3):
        small.keep(n, n, 1_000)
    assert [n for n in range(10) if large.peek(n) is not None] == list(range(3, 10))
    assert [small.peek(n) for n in range(3)] == [0, 1, 2]
    assert budget.free_bytes == 0


def test_an_entry_that_is_replaced_or_removed_returns_its_bytes() -> None:
    budget = CacheBudget(10_000)
    kept = ByteLimitedCache[str](10_000, "test_replaced", budget)
    kept.keep("a", "first", 1_000)
    kept.keep("a", "second", 2_000)
    assert (kept.pop("a"), kept.pop("a"), budget.free_bytes) == ("second", None, 10_000)


def test_hits_and_misses_are_counted() -> None:
    kept = ByteLimitedCache[str](10_000, "test_counted", CacheBudget(10_000))
    kept.keep("a", "A", 1)
    assert [kept.get(key) for key in "aab"] == ["A", "A", None]
    assert REGISTRY.get_sample_value("quarterdeck_cache_hits_total", {"cache": "test_counted"}) == 2
    assert REGISTRY.get_sample_value("quarterdeck_cache_misses_total", {"cache": "test_counted"}) == 1
