"""restic and s3fs reach the same bucket, with the settings of the user who enabled the backups."""

from __future__ import annotations

import base64
import hashlib
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest

from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.limits import MIB
from controlplane.client.restic.location import AUTHORITIES, prepared, repository_in
from controlplane.kube.backups import BackupSettings
from controlplane.local.pki import Pki
from controlplane.recovery.bucket import OPTIONS_VARIABLE, options_in, place_environment, s3_defaults
from controlplane.recovery.place import BackupPlace, credentials_in

PLACE = "s3://b/p"
KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "hush"}
NEW_KEYS = {"AWS_ACCESS_KEY_ID": "new", "AWS_SECRET_ACCESS_KEY": "hush hush"}
GENERAL = {"AWS_ENDPOINT_URL": "https://general"}
BOTH = {**GENERAL, "AWS_ENDPOINT_URL_S3": "https://s3"}
STORED = {**KEYS, **GENERAL, "AWS_SESSION_TOKEN": "token", AUTHORITIES: "pem"}


@pytest.mark.parametrize(
    ("query", "environment", "endpoint"),
    [
        ("?endpoint_url=https://url", BOTH, "https://url"),
        ("", BOTH, "https://s3"),
        ("", GENERAL, "https://general"),
        ("", {OPTIONS_VARIABLE: '{"client_kwargs": {"endpoint_url": "https://option"}}'}, "https://option"),
        ("", {}, "https://profile"),
        ("", {"AWS_PROFILE": "other"}, "https://service"),
        ("", {**BOTH, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true"}, None),
    ],
)
def test_both_clients_get_the_same_endpoint(tmp_path, query, environment, endpoint):
    (tmp_path / "config").write_text(
        "[default]\nendpoint_url = https://profile\n[profile other]\nendpoint_url = https://profile\nservices = own\n"
        "[services own]\ns3 =\n  endpoint_url = https://service\n"
    )
    stored = credentials_in({**KEYS, **environment, "AWS_CONFIG_FILE": str(tmp_path / "config")}, PLACE + query)
    assert repository_in(PLACE + query, stored)[0] == f"s3:{endpoint or 's3.amazonaws.com'}/b/p/volumes"
    assert options_in(place_environment(PLACE + query, stored, {})).get("endpoint_url") == endpoint


@pytest.mark.parametrize(
    ("place", "given", "wanted"),
    [
        (PLACE, {"AWS_REGION": "eu"}, {**STORED, "AWS_REGION": "eu"}),
        (PLACE, {"AWS_ACCESS_KEY_ID": "", "AWS_ENDPOINT_URL": ""}, STORED),
        (PLACE, NEW_KEYS, {**NEW_KEYS, **GENERAL, AUTHORITIES: "pem"}),
        (PLACE, {**NEW_KEYS, "AWS_CA_BUNDLE": ""}, {**NEW_KEYS, **GENERAL}),
        ("s3://other", {}, STORED),
        ("s3://other", NEW_KEYS, NEW_KEYS),
        ("/mnt", KEYS, {}),
    ],
)
def test_repeating_enable_changes_only_the_given_variables(place, given, wanted):
    assert credentials_in(given, place, BackupSettings(place=PLACE, environment=STORED)) == wanted


def test_a_new_key_without_its_secret_is_refused():
    with pytest.raises(ConfigError, match="set both"):
        credentials_in({"AWS_ACCESS_KEY_ID": "new"}, PLACE, BackupSettings(place=PLACE, environment=STORED))


def test_options_apply_to_a_place_but_the_access_to_a_machines_own_archive_does_not():
    given = {OPTIONS_VARIABLE: '{"requester_pays": true}', "AWS_REQUEST_CHECKSUM_CALCULATION": "when_supported"}
    own = {OPTIONS_VARIABLE: json.dumps({"token": "other", "endpoint_url": "https://other", "max_concurrency": 1})}
    environment = place_environment(PLACE, credentials_in({**KEYS, **given}, PLACE), own)
    assert options_in(environment) == {"key": "id", "secret": "hush", "requester_pays": True, "max_concurrency": 1}
    assert s3_defaults(PLACE, environment)["config_kwargs"]["request_checksum_calculation"] == "when_supported"


@pytest.mark.parametrize(("variable", "encoding"), [("AWS_CA_BUNDLE", "utf-8-sig"), ("RESTIC_CACERT", "utf-16")])
def test_both_clients_get_the_certificates_of_a_bundle_without_its_private_key(tmp_path, variable, encoding):
    certificate = Pki.create(tmp_path).ca.read_text()
    (tmp_path / "bundle").write_text(f"Büro\n{certificate}{(tmp_path / 'ca.key').read_text()}", encoding, None, "\r\n")
    stored = credentials_in({variable: str(tmp_path / "bundle")}, PLACE)
    (tmp_path / "bundle").unlink()
    assert Path(s3_defaults(PLACE, stored)["client_kwargs"]["verify"]).read_text() == certificate
    with prepared(repository_in(PLACE, stored)[1]) as (variables, (option, path)):
        assert (variables, option, Path(path).read_text()) == ({}, "--cacert", certificate)


@pytest.mark.parametrize("content", [b"", b"0\x82\x01", b"-----BEGIN CERTIFICATE-----\nMIIB\n"])
def test_an_invalid_bundle_is_refused_with_its_variable(tmp_path, content):
    (tmp_path / "bundle").write_bytes(content)
    with pytest.raises(ConfigError, match=r"AWS_CA_BUNDLE: .*bundle.*PEM format"):
        credentials_in({"AWS_CA_BUNDLE": str(tmp_path / "bundle")}, PLACE)


class LockedBucket(BaseHTTPRequestHandler):
    """Refuses uploads without a checksum, as Amazon does under Object Lock. Every token has expired."""

    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        digest = hashlib.md5(self.rfile.read(int(self.headers["Content-Length"])), usedforsecurity=False).digest()
        if self.headers["X-Amz-Security-Token"]:
            self.answer(400, "<Error><Code>ExpiredToken</Code><Message>The token has expired.</Message></Error>")
        else:
            self.answer(200 if self.headers["Content-MD5"] == base64.b64encode(digest).decode() else 400, "")

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200, "<Result><UploadId>1</UploadId></Result>")

    def answer(self, code, body):
        self.send_response(code)
        for header in (("Content-Length", str(len(body))), ("ETag", "tag"), ("Connection", "close")):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body.encode())


@pytest.fixture
def locked(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with HTTPServer(("127.0.0.1", 0), LockedBucket) as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"{PLACE}?endpoint_url=http://127.0.0.1:{server.server_port}&region=us-east-1"
        server.shutdown()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 33 * MIB], ids=["whole", "in parts"])
def test_a_bucket_with_object_lock_accepts_uploads(locked, size):
    with BackupPlace(BackupSettings(place=locked, environment=KEYS)).writing("file") as file:
        file.write(bytes(size))


@pytest.mark.slow
def test_the_error_about_an_expired_token_names_the_remedy(locked):
    with pytest.raises(StorageError, match="repeat `qd backup enable`"):
        BackupPlace(BackupSettings(place=locked, environment={**KEYS, "AWS_SESSION_TOKEN": "old"})).mark()
