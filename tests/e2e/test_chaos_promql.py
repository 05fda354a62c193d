"""The probe ``promql`` with a real Prometheus."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from chaos.cluster.undo import DeviationError, ImpossibleError
from chaos.run.promql import promql
from tests.e2e.prometheus import get
from tests.e2e.support import PATIENCE_S, wait_until
from tests.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus", "prometheus")]

TRIAL = Mock(resolved={})


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, address = tmp_path_factory.mktemp("promql"), f"127.0.0.1:{free_port()}"
    options = ["--config.file=/dev/null", f"--storage.tsdb.path={folder}", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *options], stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: get(address, "/-/ready")[0] == 200, PATIENCE_S)
            yield f"http://{address}/"
        finally:
            server.kill()


@pytest.mark.parametrize("query", ["1 + 1.5", "vector(6.5 % 4)", 'missing{code=~"5.+&%41"} or vector(2.5)'])
async def test_a_scalar_or_a_single_series_gives_its_number(url: str, query: str) -> None:
    assert await promql(TRIAL, url, query) == 2.5


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("missing", "found no series"),
        ("vector(0) / 0", "gives nan"),
        ("1 / 0", "gives inf"),
        ("up[1m]", "gives a 'matrix'"),
        ('"1"', "gives a 'string'"),
        ('vector(1) or label_replace(vector(1), "a", "b", "", "")', "found 2 series"),
    ],
)
async def test_any_other_result_is_a_deviation(url: str, query: str, message: str) -> None:
    with pytest.raises(DeviationError, match=message):
        await promql(TRIAL, url, query)


async def test_an_invalid_query_is_no_deviation_but_impossible(url: str) -> None:
    with pytest.raises(ImpossibleError, match=r"refused the query: .*parse error"):
        await promql(TRIAL, url, "sum(")


async def test_a_wrong_address_is_a_deviation(url: str) -> None:
    with pytest.raises(DeviationError, match="status 404"):
        await promql(TRIAL, f"{url}wrong", "1")
    with pytest.raises(DeviationError, match=r"Prometheus at .*refused"):
        await promql(TRIAL, f"http://127.0.0.1:{free_port()}", "1")
