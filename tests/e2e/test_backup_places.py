"""Whole clusters back up to places, and new machines restore them."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import certifi
import pytest

from tests.e2e.seaweedfs import locked_bucket
from tests.e2e.support import Qd
from tests.golden.make_place import APPLICATION
from tests.ports import free_port
from tools.drill.site import DrillSite
from tools.harness.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.needs("restic", "restic"), pytest.mark.hosts, pytest.mark.timeout(600)]

GOLDEN = Path(__file__).parents[1] / "golden"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[DrillSite]:
    made = DrillSite(tmp_path, 25_600)
    try:
        yield made
    finally:
        await made.destroy()


async def wait_for_starts(site: DrillSite, node: str, count: int) -> None:
    """Wait until the pod, which adds a line to its volume at each start, has that many lines."""
    await until(
        f"the volume has {count} lines",
        lambda: [path.read_text() for path in site.volumes(node).glob("[!.]*/starts")] == ["started\n" * count],
    )


@pytest.mark.parametrize("version", sorted(path.parent.name for path in GOLDEN.glob("*/place.key")))
async def test_the_place_of_an_earlier_release_is_restored_and_used_again(site: DrillSite, version: str) -> None:
    shutil.copytree(GOLDEN / version / "place", site.folder / "place")
    secret = str(GOLDEN / version / "place.key")
    output = await site.found("n1", "--restore", "place", "--key-file", secret, "--old-access=keep")
    assert "its certificates stay valid" in output
    assert (site.folder / "n1/pki/ca.crt").read_text() == (GOLDEN / version / "place-ca.crt").read_text()
    await site.join("n2")
    await wait_for_starts(site, "n2", 2)
    assert "default/data: " in await site.qd("backup", "now")


async def start_application(site: DrillSite) -> None:
    await site.found("m1")
    await site.join("m2")
    (site.folder / "application.yaml").write_text(APPLICATION)
    await site.qd("apply", "-f", "examples/privileged/default.yaml", "-f", "application.yaml")
    await wait_for_starts(site, "m2", 1)


async def test_other_clusters_leave_the_backups_of_the_first_one_alone(site: DrillSite) -> None:
    """Regression: a second cluster overwrote the saved authority, and a restore chose that empty cluster."""
    enable, restore = ("backup", "enable", "place"), ("--restore", "place", "--key-file", "secret")
    await start_application(site)
    (site.folder / "secret").write_text(await site.qd(*enable))
    await site.qd("delete", "secret", "-n", "kube-system", "quarterdeck-backup")
    assert "earlier backups of this cluster" in await site.qd(*enable, fails=True)
    await site.qd(*enable, "--key-file", "secret")
    await site.qd("backup", "now")
    authority = (site.folder / "m1/pki/ca.crt").read_text()

    await site.found("unrelated")
    assert "backups of another cluster" in await site.qd(*enable, "--key-file", "secret", fails=True)
    assert "this copy makes no backups" in await site.found("rehearsal", *restore, "--new-authority")
    await site.join("rehearsal-node")
    await wait_for_starts(site, "rehearsal-node", 2)
    assert "still writes" in await site.qd(*enable, fails=True)
    (first,) = (path.parent.name for path in site.folder.glob("place/*-*/snapshots"))
    await site.destroy()

    await site.found("n1", *restore, "--new-authority")
    await until("the new cluster has a backup", lambda: len(list(site.folder.glob("place/*-*/log"))) == 2)
    await site.destroy()
    newest = (site.folder / "n1.lost/pki/ca.crt").read_text()
    assert newest != authority
    # The state of the first cluster must not bring back the CA that its successor has replaced.
    for name, options, said in (("n2", (), "certificates stay valid"), ("n3", ("--cluster", first), "CA was replaced")):
        assert said in await site.found(name, *restore, *options)
        assert (site.folder / name / "pki/ca.crt").read_text() == newest


@pytest.mark.needs("etcd", "etcd-server")
def test_a_place_without_an_archive_knows_its_cluster(tmp_path: Path) -> None:
    qd, enable = Qd(tmp_path), ("backup", "enable", "place")
    up = ("local", "up", "--store", "etcd", "--replicas", "1", "--nodes", "0", "--port-base", "25600")
    try:
        qd.ok(*up)
        (tmp_path / "secret").write_text(qd.ok(*enable).stdout)
        qd.ok("delete", "secret", "-n", "kube-system", "quarterdeck-backup")
        qd.ok(*enable, "--key-file", "secret")
        qd.ok("backup", "now")
        qd.clean_up()
        qd.ok(*up)
        assert "backups of another cluster" in qd.run(*enable, "--key-file", "secret").stderr
    finally:
        qd.clean_up()


@pytest.mark.needs("weed", "seaweedfs of conda-forge")
async def test_a_locked_bucket_with_a_private_authority_restores_a_cluster(
    site: DrillSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, bundle = "s3://backups/site", site.folder / "bundle.pem"
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{free_port()}")  # the variable for S3 takes precedence
    with locked_bucket(site.folder / "s3", "backups") as variables:
        authority = site.folder / variables.pop("AWS_CA_BUNDLE")
        bundle.write_text(certifi.contents() + authority.read_text())  # too long for a variable
        await start_application(site)  # the machines get the variables only from the cluster
        with patch.dict(os.environ, variables):
            assert "AWS_CA_BUNDLE" in await site.qd("backup", "enable", place, fails=True)
        with patch.dict(os.environ, variables, AWS_CA_BUNDLE=str(bundle)):
            (site.folder / "secret").write_text(await site.qd("backup", "enable", place))
        bundle.unlink()
        with patch.dict(os.environ, AWS_REGION="us-east-1", AWS_ENDPOINT_URL=variables["AWS_ENDPOINT_URL_S3"]):
            await site.qd("backup", "enable", place, "--every", "2h")
        await site.qd("backup", "now")
        assert len(re.findall(": passed", await site.qd("backup", "trial"))) == 2
        await site.destroy()
        with patch.dict(os.environ, variables, RESTIC_CACERT=str(authority)):
            assert "its certificates stay valid" in await site.found("n1", "--restore", place, "--key-file", "secret")
        await site.join("n2")
        await wait_for_starts(site, "n2", 2)
        await site.qd("backup", "now")
