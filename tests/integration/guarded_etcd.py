"""One member of the etcd on PATH, with TLS and users. The user ``control`` has what the manual asks for."""

from __future__ import annotations

import subprocess
from contextlib import asynccontextmanager, contextmanager

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.base.security.identity import member
from controlplane.base.security.pki import Authority
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.kv import RemoteKV
from controlplane.local.processes import ProcessError
from controlplane.qd.local_cluster import etcd, etcdctl
from controlplane.transport.tls import TlsFiles
from tests.e2e.support import wait_until
from tests.ports import free_port

PASSWORD = "correct horse"


class Guarded:
    """It serves only clients with a certificate of its authority."""

    def __init__(self, folder, flags):
        self.folder, self.data = folder, folder / "data"
        now_ms = SystemClock().wall_ms()
        self.tls = tls = TlsFiles(folder / "ca.pem", folder / "member.pem", folder / "member.key")
        authority = Authority.create("test", now_ms=now_ms)
        authority.pair.save(tls.ca, folder / "ca.key")
        Authority.create("other", now_ms=now_ms).pair.save(folder / "other.pem", folder / "other.key")
        authority.issue(member("solo"), names=["127.0.0.1"], now_ms=now_ms).save(tls.cert, tls.key)
        (folder / "password").write_text(PASSWORD)
        self.endpoint, self.peer = f"127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
        self._flags = flags
        self.process = None

    def command(self, name, data, endpoint, peer):
        return [
            etcd.program("etcd"), f"--name={name}", f"--data-dir={data}", "--log-level=error", "--bcrypt-cost=4",
            f"--listen-client-urls=https://{endpoint}", f"--advertise-client-urls=https://{endpoint}",
            f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster={name}={peer}",
            f"--cert-file={self.tls.cert}", f"--key-file={self.tls.key}", f"--trusted-ca-file={self.tls.ca}",
            "--client-cert-auth", "--heartbeat-interval=20", "--election-timeout=200", *self._flags,
        ]  # fmt: skip

    def start(self):
        with (self.folder / "etcd.log").open("ab") as log:
            command = self.command("solo", self.data, self.endpoint, self.peer)
            self.process = subprocess.Popen(command, env=etcd.environment(), stdout=log, stderr=log)
        wait_until(lambda: self.succeeds("get", "x"), 60)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def etcdctl(self, *arguments):
        flags = (*etcdctl.flags(self.endpoint, tls=self.tls), f"--user=root:{PASSWORD}", "--command-timeout=60s")
        return etcdctl.run(*flags, *arguments)

    def succeeds(self, *arguments):
        try:
            self.etcdctl(*arguments)
        except ProcessError:
            return False
        return True

    def add_user(self, name, *prefixes):
        self.etcdctl("user", "add", f"{name}:{PASSWORD}")
        self.etcdctl("role", "add", name)
        for prefix in prefixes:
            self.etcdctl("role", "grant-permission", "--prefix=true", name, "readwrite", prefix)
        self.etcdctl("user", "grant-role", name, name)

    def config(self, *, ca="ca.pem", certificate=True, user="", password=""):
        cert, key = (self.tls.cert, self.tls.key) if certificate else (None, None)
        return StoreConfig((self.endpoint,), self.folder / ca, cert, key, user, password)

    def options(self):
        """The address, and the options with the credentials of ``control``."""
        return [
            f"etcd://{self.endpoint}", f"--store-ca={self.tls.ca}", f"--store-cert={self.tls.cert}",
            f"--store-key={self.tls.key}", "--store-user=control", f"--store-password-file={self.folder / 'password'}",
        ]  # fmt: skip


@contextmanager
def guarded_etcd(folder, *flags):
    made = Guarded(folder, flags)
    try:
        made.start()
        made.add_user("root")
        made.add_user("control", "/quarterdeck/", "/registry/")
        made.etcdctl("auth", "enable")
        yield made
    finally:
        made.kill()


@asynccontextmanager
async def connected(config):
    connection = EtcdConnection(config, clock=SystemClock(), rand=SystemRand())
    try:
        yield RemoteKV(connection, clock=SystemClock(), rand=SystemRand(), default_timeout_ms=60_000)
    finally:
        await connection.close()
