"""Certificates: their subjects, permissions and lifetimes, and subjects that identify no caller."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import (
    ADMINS,
    Identity,
    IdentityError,
    IdentityKind,
    identity_of_subject,
    member,
    node,
    user,
)
from controlplane.base.security.pki import Authority, read_certificate

NOW_MS = SystemClock().wall_ms()
DAY_S = 86_400


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority.create("ca", now_ms=NOW_MS, days=30)


@pytest.mark.parametrize("who", [member("r1"), node("node-1"), user("alice", ("dev", "ops")), user("admin", (ADMINS,))])
def test_a_certificate_says_whom_it_is_for(authority: Authority, who: Identity) -> None:
    names = () if who.kind is IdentityKind.USER else ("127.0.0.1", "r1.example", "::1")
    found = read_certificate(authority.issue(who, names=names, now_ms=NOW_MS, days=7).certificate)
    assert found.identity == who
    assert sorted(found.names) == sorted(names)
    assert found.not_after_s == NOW_MS // 1000 + 7 * DAY_S
    assert found.not_before_s < NOW_MS / 1000


def test_text_before_a_certificate_is_passed_over(authority: Authority) -> None:
    """``openssl ca`` and easy-rsa write such text."""
    who = member("r1")
    certificate = authority.issue(who, names=["r1.example"], now_ms=NOW_MS).certificate
    assert read_certificate(b"Certificate:\n    Data:\n        Version: 3 (0x2)\n" + certificate).identity == who


def test_no_certificate_outlives_its_authority(authority: Authority) -> None:
    found = read_certificate(authority.issue(user("alice"), now_ms=NOW_MS, days=365).certificate)
    assert found.not_after_s == NOW_MS // 1000 + 30 * DAY_S
    with pytest.raises(ConfigError, match="expired"):
        authority.issue(user("alice"), now_ms=NOW_MS + 31 * DAY_S * 1000)


def test_serials_and_keys_never_repeat(authority: Authority) -> None:
    pairs = [authority.issue(user("alice"), now_ms=NOW_MS) for _ in range(3)]
    assert len({read_certificate(pair.certificate).serial for pair in pairs}) == 3
    assert len({pair.key for pair in pairs}) == 3


def test_who_serves_needs_a_name(authority: Authority) -> None:
    with pytest.raises(ConfigError, match="at least one address"):
        authority.issue(member("r1"), now_ms=NOW_MS)


def test_an_authority_speaks_for_nobody(authority: Authority) -> None:
    with pytest.raises(IdentityError, match="certificate of a CA"):
        _ = read_certificate(authority.pair.certificate).identity


def test_keys_are_their_owners_alone(authority: Authority, tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        authority.issue(user("alice"), now_ms=NOW_MS).save(tmp_path / "users" / "a.crt", tmp_path / "users" / "a.key")
    finally:
        os.umask(before)
    assert (tmp_path / "users" / "a.key").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "users").stat().st_mode & 0o777 == 0o700
    assert sorted(path.name for path in (tmp_path / "users").iterdir()) == ["a.crt", "a.key"]


def test_keys_have_the_form_that_java_clients_read_and_older_ones_are_good(authority: Authority) -> None:
    """fabric8, which many Java operators use, cannot read EC keys in PKCS#8."""
    key = authority.issue(user("alice"), now_ms=NOW_MS).key
    assert key.startswith(b"-----BEGIN EC PRIVATE KEY-----\n")
    read = serialization.load_pem_private_key(authority.pair.key, None)
    old = read.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    assert old.startswith(b"-----BEGIN PRIVATE KEY-----\n")
    older = Authority(replace(authority.pair, key=old))
    assert authority.issued(older.issue(user("bob"), now_ms=NOW_MS).certificate)


def test_an_authority_must_fit_together(authority: Authority, tmp_path: Path) -> None:
    other = Authority.create("other", now_ms=NOW_MS)
    ca, key = tmp_path / "ca.crt", tmp_path / "ca.key"
    authority.pair.save(ca, key)
    assert Authority.load(ca, key).issued(authority.issue(user("a"), now_ms=NOW_MS).certificate)
    assert not authority.issued(other.issue(user("a"), now_ms=NOW_MS).certificate)
    key.write_bytes(other.pair.key)
    with pytest.raises(ConfigError, match="does not match its certificate"):
        Authority.load(ca, key)
    with pytest.raises(ConfigError, match=r"cannot read .*missing"):
        Authority.load(tmp_path / "missing", key)


@pytest.mark.parametrize(
    ("common_name", "organizations"),
    [
        ("system:member:r1", ()),
        ("system:member:r1", ("system:nodes",)),
        ("system:member:r1", ("system:members", "system:masters")),
        ("system:node:node-1", ("system:members",)),
        ("alice", ("system:members",)),
        ("alice", ("system:nodes", "dev")),
        ("system:anything", ()),
        ("../alice", ()),
        ("ali ce", ()),
        ("system:serviceaccount:ops:operator", ("system:serviceaccounts", "team/a")),
    ],
)
def test_any_other_subject_is_a_user_outside_the_group_of_replicas(
    common_name: str, organizations: tuple[str, ...]
) -> None:
    found = identity_of_subject(common_name, organizations)
    assert (found.kind, found.name) == ("user", common_name)
    assert set(found.organizations) == set(organizations) - {"system:members"}


@pytest.mark.parametrize(
    ("common_name", "organizations"), [("system:node:", ("system:nodes",)), ("", ()), ("alice\n", ()), ("a", ("\0",))]
)
def test_an_empty_or_unprintable_subject_is_refused(common_name: str, organizations: tuple[str, ...]) -> None:
    with pytest.raises(IdentityError):
        identity_of_subject(common_name, organizations)


def test_a_user_cannot_be_given_the_names_and_groups_of_machines() -> None:
    for name, groups in (("alice", ["system:members"]), ("alice", ["system:nodes"]), ("system:member:r1", [])):
        with pytest.raises(ConfigError, match="reserved for the cluster"):
            user(name, groups)


def test_names_end_where_a_certificate_does() -> None:
    node("n" * 52)
    with pytest.raises(ConfigError, match="at most 52"):
        node("n" * 53)
