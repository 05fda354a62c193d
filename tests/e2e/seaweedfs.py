"""A real S3 server on loopback, with TLS and a private certificate authority."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import boto3
from botocore.exceptions import BotoCoreError, ClientError

from controlplane.base.security import identity
from controlplane.local.pki import Pki
from tests.e2e.support import PATIENCE_S, wait_until
from tests.ports import free_port


@contextmanager
def locked_bucket(folder: Path, name: str) -> Iterator[dict[str, str]]:
    """Serve one bucket with Object Lock. Yield the variables that a user sets for it."""
    pki = Pki.create(folder / "pki")
    tls = pki.ensure(identity.member("s3"), ["127.0.0.1"])
    user = {"name": "test", "credentials": [{"accessKey": "id", "secretKey": "hush"}], "actions": ["Admin"]}
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    ports = {
        f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    }
    options = {
        **ports, "dir": folder, "ip": "127.0.0.1", "ip.bind": "127.0.0.1", "master.telemetry": "false",
        "master.volumeSizeLimitMB": 100, "volume.max": 30, "filer.localSocket": "filer.sock", "s3": "true",
        "s3.localSocket": "s3.sock", "s3.port.iceberg": 0, "s3.config": "users.json", "s3.cert.file": tls.cert,
        "s3.key.file": tls.key,
    }  # fmt: skip
    endpoint = f"https://127.0.0.1:{ports['s3.port']}"
    client = boto3.client(
        "s3", "us-east-1", endpoint_url=endpoint, verify=str(pki.ca), aws_access_key_id="id",
        aws_secret_access_key="hush",
    )  # fmt: skip

    def answers() -> bool:
        try:
            return bool(client.list_buckets())
        except BotoCoreError, ClientError:
            return False

    command = ["weed", f"-logdir={folder}", "server", *(f"-{option}={value}" for option, value in options.items())]
    with closing(client), subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(answers, PATIENCE_S)
            client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
            lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
            client.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
            yield {
                "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "hush", "AWS_REGION": "us-east-1",
                "AWS_ENDPOINT_URL_S3": endpoint, "AWS_CA_BUNDLE": str(pki.ca),
            }  # fmt: skip
        finally:
            server.kill()
