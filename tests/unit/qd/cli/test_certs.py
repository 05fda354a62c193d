"""``qd certs`` in a temporary folder."""

from __future__ import annotations

import base64
import json
import ssl
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner, Result

from controlplane.base.security import identity
from controlplane.base.security.pki import issued_by, read_certificate
from controlplane.local.pki import Pki
from controlplane.qd.cli.main import cli
from controlplane.qd.local_cluster.cluster import LocalCluster


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "pki"


def certs(folder: Path, *argv: str) -> Result:
    return CliRunner().invoke(cli, ["certs", "--pki", str(folder), *argv])


def serial(folder: Path, name: str) -> int:
    return read_certificate((folder / name).read_bytes()).serial


def test_a_cluster_is_certified_from_nothing(folder: Path) -> None:
    assert "user admin" in certs(folder, "init").output
    assert certs(folder, "issue", "member", "r1", "-a", "10.0.0.1", "-a", "r1.example").exit_code == 0
    assert certs(folder, "issue", "node", "node-1").exit_code == 0
    assert certs(folder, "issue", "user", "alice", "-g", "dev", "--days", "7").exit_code == 0
    shown = certs(folder, "show")
    assert shown.exit_code == 0
    lines = {line.split()[1]: line for line in shown.output.splitlines()[2:]}
    assert "r1,localhost,r1.example,10.0.0.1" in lines["r1"]
    assert "node-1,localhost,127.0.0.1" in lines["node-1"]
    assert " 7d" in lines["alice"]
    assert " dev " in lines["alice"]
    assert folder.stat().st_mode & 0o777 == 0o700
    assert all(key.stat().st_mode & 0o777 == 0o600 for key in folder.rglob("*.key"))


def test_what_is_listed_is_listed_for_programs_too(folder: Path) -> None:
    certs(folder, "init")
    certs(folder, "issue", "user", "alice", "-g", "dev", "--days", "7")
    shown = certs(folder, "show", "-o", "json")
    assert shown.exit_code == 0
    found = {row["who"]: row for row in json.loads(shown.stdout)}
    assert set(found) == {"authority", "user admin", "user alice"}
    alice = found["user alice"]
    assert alice["groups"] == ["dev"]
    assert 6 * 86_400 < alice["seconds_left"] <= 7 * 86_400
    assert alice["serial"] == f"{serial(folder, 'users/alice.crt'):x}"
    assert alice["file"] == str(folder / "users/alice.crt")


def days_left(folder: Path) -> dict[str, int]:
    rows = json.loads(certs(folder, "show", "-o", "json").stdout)
    return {row["who"]: round(row["seconds_left"] / 86_400) for row in rows}


@pytest.mark.parametrize("again", [("issue", "user", "guest", "--group", "reviewers"), ("renew",), ("renew", "guest")])
def test_a_certificate_keeps_its_lifetime_unless_days_are_given(folder: Path, again: tuple[str, ...]) -> None:
    certs(folder, "init")
    certs(folder, "issue", "user", "guest", "--days", "7")
    before = serial(folder, "users/guest.crt")
    certs(folder, *again)
    assert serial(folder, "users/guest.crt") != before
    assert days_left(folder)["user guest"] == 7
    certs(folder, *again, "--days", "30")
    assert days_left(folder)["user guest"] == 30


def test_the_end_of_an_old_ca_does_not_shorten_the_later_certificates_of_a_machine(folder: Path) -> None:
    certs(folder, "init", "--days", "10")
    certs(folder, "issue", "member", "r1")
    certs(folder, "init", "--force", "--yes")
    certs(folder, "renew")
    left = days_left(folder)
    assert (left["member r1"], left["user admin"]) == (365, 365)


def test_renewal_keeps_who_it_is_and_changes_the_rest(folder: Path) -> None:
    certs(folder, "init")
    certs(folder, "issue", "member", "r1", "-a", "10.0.0.1")
    before, admin = serial(folder, "members/r1.crt"), serial(folder, "admin.crt")
    key = (folder / "members/r1.key").read_bytes()
    renewed = certs(folder, "renew", "r1")
    assert "r1,localhost,10.0.0.1" in renewed.output
    assert serial(folder, "members/r1.crt") != before
    assert (folder / "members/r1.key").read_bytes() != key
    assert serial(folder, "admin.crt") == admin
    certs(folder, "renew")
    assert serial(folder, "admin.crt") != admin


def test_what_cannot_be_done_says_what_to_do(folder: Path) -> None:
    assert "qd certs init" in certs(folder, "issue", "node", "node-1").output
    assert certs(folder, "show").exit_code == 1
    certs(folder, "init")
    ca = serial(folder, "ca.crt")
    again = certs(folder, "init")
    assert again.exit_code == 2
    assert "--force" in again.output
    assert serial(folder, "ca.crt") == ca
    assert certs(folder, "init", "--force").exit_code == 0
    assert serial(folder, "ca.crt") != ca
    assert "no certificate of r9" in certs(folder, "renew", "r9").output
    assert "reserved for the cluster" in certs(folder, "issue", "user", "system:member:r1").output


def trusted(folder: Path, shown: bytes) -> bool:
    known = b"".join(path.read_bytes() for path in sorted(folder.glob("ca.crt*")))
    return issued_by(known, ssl.PEM_cert_to_DER_cert(shown.decode()))


def test_an_authority_is_replaced_while_everybody_goes_on(folder: Path) -> None:
    """After `qd certs init --force`, clients that trust only the old authority keep working until their certificates
    are renewed. Regression: new clients and restarted replicas were rejected, and no message said so."""
    certs(folder, "init")
    certs(folder, "issue", "member", "r1")
    old = {name: (folder / name).read_bytes() for name in ("admin.crt", "members/r1.crt")}
    replaced = certs(folder, "init", "--force")
    steps = [replaced.output.index(step) for step in ("copy ", "qd certs renew", "qd certs retire")]
    assert steps == sorted(steps)
    # clients that trust only the old authority still accept the certificate
    assert (folder / "admin.crt").read_bytes() == old["admin.crt"]
    assert all(trusted(folder, shown) for shown in old.values())
    assert certs(folder, "show").output.count("\nCA ") == 2

    certs(folder, "renew", "r1")
    assert trusted(folder, (folder / "members/r1.crt").read_bytes())
    early = certs(folder, "retire")
    assert early.exit_code == 2
    assert "admin" in early.output
    assert "r1" not in early.output
    assert trusted(folder, old["admin.crt"])

    certs(folder, "renew")
    assert certs(folder, "retire").exit_code == 0
    assert not any(trusted(folder, shown) for shown in old.values())
    assert trusted(folder, (folder / "admin.crt").read_bytes())
    assert "one CA" in certs(folder, "retire").output


def test_a_revoked_certificate_stays_revoked(folder: Path) -> None:
    certs(folder, "init")
    shown = []
    for name in ("alice", "bob"):
        certs(folder, "issue", "user", name)
        shown.append((folder / f"users/{name}.crt").read_bytes())
        assert trusted(folder, shown[-1])
        assert certs(folder, "revoke", name).exit_code == 0
        assert not (folder / f"users/{name}.key").exists()
    assert not any(trusted(folder, each) for each in shown)
    assert trusted(folder, (folder / "admin.crt").read_bytes())
    assert b"CRL" not in (folder / "ca.crt").read_bytes()  # etcdctl treats everything in this file as certificates
    certs(folder, "init", "--force")
    assert not any(trusted(folder, each) for each in shown)
    assert "qd certs retire" in certs(folder, "revoke", "admin").output
    certs(folder, "renew")
    assert certs(folder, "retire").exit_code == 0
    assert "0 certificates of carol" in certs(folder, "revoke", "carol").output
    assert certs(folder, "issue", "user", "alice").exit_code == 0
    assert trusted(folder, (folder / "users/alice.crt").read_bytes())


def test_the_steps_of_a_replacement_name_the_revocation_list_if_there_is_one(folder: Path) -> None:
    """Regression: after any `qd certs revoke`, members that received only the new ca.crt rejected each other's renewed
    certificates."""

    def steps() -> list[str]:
        return certs(folder, "init", "--force").output.partition("  1. ")[2].split("qd certs re")

    certs(folder, "init")
    assert not any("ca.crt.crl" in step for step in steps())
    certs(folder, "renew")
    certs(folder, "retire")
    certs(folder, "issue", "user", "alice")
    certs(folder, "revoke", "alice")
    assert ["ca.crt.crl" in step for step in steps()] == [True, False, True]


def test_a_user_gets_a_kubeconfig_for_kubectl(folder: Path, tmp_path: Path) -> None:
    certs(folder, "init")
    file = tmp_path / "alice.yaml"
    argv = ["--endpoints", "10.0.0.1:7410,10.0.0.2:7410", "certs", "--pki", str(folder), "issue", "user", "alice"]
    made = CliRunner().invoke(cli, [*argv, "--kubeconfig", str(file)])
    assert made.exit_code == 0, made.output
    assert file.stat().st_mode & 0o777 == 0o600
    config = yaml.safe_load(file.read_text())
    assert [one["cluster"]["server"] for one in config["clusters"]] == [
        "https://10.0.0.1:7410", "https://10.0.0.2:7410",
    ]  # fmt: skip
    assert config["current-context"] == "10.0.0.1:7410"
    (user,) = config["users"]
    assert base64.b64decode(user["user"]["client-certificate-data"]) == (folder / "users/alice.crt").read_bytes()
    assert base64.b64decode(user["user"]["client-key-data"]) == (folder / "users/alice.key").read_bytes()
    before = file.read_text()
    again = CliRunner().invoke(cli, [*argv, "--kubeconfig", str(file)])
    assert (again.exit_code, "exists" in again.output) == (2, True)
    assert file.read_text() == before
    CliRunner().invoke(cli, [*argv, "--kubeconfig", str(tmp_path / "paths.yaml"), "--no-embed-certs"])
    (user,) = yaml.safe_load((tmp_path / "paths.yaml").read_text())["users"]
    assert user["user"]["client-key"] == str(folder / "users/alice.key")


def test_the_certificates_of_a_machine_are_found_from_any_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: outside the data folder, `qd certs show` advised to create a second authority."""
    machine = tmp_path / "machine"
    monkeypatch.setattr("controlplane.qd.machine.settings.default_folder", lambda: machine)
    monkeypatch.chdir(tmp_path)
    for words in (["show"], ["issue", "user", "alice"]):
        assert "/var/lib/quarterdeck" in CliRunner().invoke(cli, ["certs", *words]).output
    certs(machine / "pki", "init")
    (machine / "machine.json").touch()
    assert str(machine / "pki" / "ca.crt") in CliRunner().invoke(cli, ["certs", "show", "-o", "json"]).output
    assert CliRunner().invoke(cli, ["certs", "init"]).exit_code == 2


def test_a_certificate_of_another_authority_is_neither_listed_nor_removed(folder: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    for each in (folder, other):
        certs(each, "init")
        certs(each, "issue", "user", "alice")
    (folder / "users/alice.crt").write_bytes((other / "users/alice.crt").read_bytes())
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert "not a certificate of this CA" in certs(folder, "revoke", "alice").output
    (folder / "ca.crt.revoked").unlink()
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


def test_the_authority_cannot_be_revoked(folder: Path) -> None:
    certs(folder, "init")
    assert "qd certs rotate" in certs(folder, "revoke", "quarterdeck-ca").output
    assert (folder / "ca.key").exists()


def test_a_certificate_without_a_role_says_how_to_give_one(folder: Path) -> None:
    certs(folder, "init")
    assert "add --role view" in certs(folder, "issue", "user", "bob").output
    for words in (["-n", "shop"], ["--role", ""], ["--role", "view", "-g", "system:masters"]):
        assert certs(folder, "issue", "user", "eve", *words).exit_code == 2
    assert not (folder / "users/eve.crt").exists()


def test_a_user_with_a_role_gets_a_kubeconfig_while_the_cluster_is_stopped(cluster: LocalCluster, folder: Path) -> None:
    Pki.create(folder).issue(identity.user("bob", (identity.LIMITED,)))
    words = ["--folder", str(cluster.root), "certs", "--pki", str(folder), "issue", "user", "bob"]
    done = CliRunner().invoke(cli, [*words, "--kubeconfig", "bob.yaml"])
    assert done.exit_code == 0, done.output
    assert "names no namespace" in " ".join(done.output.split())
    assert yaml.safe_load(Path("bob.yaml").read_text())["contexts"]
