"""Certificates that were made while the clock was wrong can be repaired with the command that the error names."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.qd.cli.main import cli
from controlplane.transport.tls import Reloader, client_context, server_context

R1, HOUR_S, DAY_S = identity.member("r1"), 3_600, 86_400


class WrongClock(SystemClock):
    def __init__(self, ahead_s: int) -> None:
        super().__init__()
        self._ahead_ms = ahead_s * 1000

    def wall_ms(self) -> int:
        return super().wall_ms() + self._ahead_ms


def certs(folder: Path, *argv: str) -> Result:
    return CliRunner().invoke(cli, ["certs", "--pki", str(folder), *argv])


def shake_hands(pki: Pki) -> None:
    """Let OpenSSL judge the certificates of a replica and the administrator."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context(pki.admin).wrap_bio(to_client, to_server, server_hostname="r1")
    server = server_context(pki.files(R1)).wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    server.do_handshake()


@pytest.mark.parametrize("ahead_s", [2 * HOUR_S, 400 * DAY_S, 5_000 * DAY_S, -400 * DAY_S])
def test_renew_repairs_authority_revocation_list_and_certificates(tmp_path: Path, ahead_s: int) -> None:
    wrong = Pki.create(tmp_path, clock=WrongClock(ahead_s))
    wrong.issue(R1, ["r1"])
    revoked = wrong.issue(identity.user("gone"))
    wrong.revoke(revoked.path)
    with pytest.raises(ConfigError, match="qd certs renew"):
        Reloader(wrong.admin)
    assert certs(tmp_path, "show").exit_code == 1

    assert certs(tmp_path, "renew").exit_code == 0

    assert certs(tmp_path, "show").exit_code == 0
    shake_hands(Pki(tmp_path))
    assert wrong._authority().revoked(wrong.revoked.read_bytes()) == {revoked.certificate.serial}


def test_a_valid_certificate_of_an_authority_that_is_not_valid_yet_is_refused_with_the_remedy(tmp_path: Path) -> None:
    """Earlier releases renewed only the certificates, and every handshake failed."""
    wrong = Pki.create(tmp_path, clock=WrongClock(2 * HOUR_S))
    early = wrong.ca.read_bytes()
    certs(tmp_path, "renew")
    wrong.ca.write_bytes(early)
    with pytest.raises(ConfigError, match=r"ca\.crt: expired, or not valid yet.*qd certs renew"):
        Reloader(wrong.admin)


def test_a_start_renews_a_certificate_that_is_not_valid_yet(tmp_path: Path) -> None:
    pki = Pki.create(tmp_path)
    Pki(tmp_path, WrongClock(DAY_S)).issue(R1, ["r1"])
    pki.ensure(R1, ["r1"])
    shake_hands(pki)
