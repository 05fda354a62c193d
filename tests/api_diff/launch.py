"""Start a kube-apiserver with its etcd, and one replica of Quarterdeck, all on loopback.

Neither server gets controllers, a scheduler or nodes, because these would change objects between two requests.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import yaml

from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.local.pki import Pki
from tests.api_diff.servers import Server, SetUpError
from tests.api_diff.values import Object
from tests.ports import free_port
from tools.bench.go_programs import current_apiserver

HOW_TO_INSTALL: Final = (
    "kube-apiserver is not installed: run `make kube-apiserver`, which needs micromamba, "
    "or put kube-apiserver 1.34 from https://kubernetes.io/releases/download/ on PATH"
)
_ROOT: Final = Path(__file__).parents[2]
_SERVICE_CIDR: Final = "10.96.0.0/16"
_START_S: Final = 180
_MEMORY: Final = "/dev/shm"


def find_apiserver() -> str | None:
    """Return the kube-apiserver that ``make kube-apiserver`` has installed, or else the one on PATH. It needs no
    build, but may be older than the API that we serve."""
    return shutil.which("kube-apiserver", path=_ROOT / ".venv" / "kubernetes" / "bin") or shutil.which("kube-apiserver")


def reference(*others: str) -> Path:
    """Return the kube-apiserver of the release that we serve, with these programs beside it. This may build them."""
    try:
        return current_apiserver(others, lambda text: print(text, file=sys.stderr, flush=True))  # noqa: T201
    except ConfigError as error:
        raise SetUpError(str(error)) from error


@contextmanager
def _process(log: Path, *command: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program until the block ends. Its data is disposable, so it gets no time to shut down."""
    environment = {**os.environ, "QD_NATIVE": "off", "GOGC": "400"}
    with log.open("wb") as output:
        process = subprocess.Popen(
            list(map(str, command)), cwd=_ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _client(path: Path, port: int, authority: Path, user: Object) -> Server:
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(authority)}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": user}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path.write_text(yaml.safe_dump(config))
    return Server(path)


def _wait_until_ready(server: Server, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline, last = time.monotonic() + _START_S, ""
    while process.poll() is None and time.monotonic() < deadline:
        try:
            urls = ("/readyz", "/api/v1/namespaces/default", "/api/v1/namespaces/kube-system")
            if all(server.send("GET", url).accepted for url in urls):
                return
        except OSError as error:
            last = str(error)
        time.sleep(0.2)
    raise SetUpError(f"{log.stem} did not start ({last}):\n{log.read_text()[-3000:]}")


@contextmanager
def kube_apiserver(program: Path, flags: Sequence[str]) -> Iterator[Server]:
    """Start only the kube-apiserver."""
    with own_servers(program, theirs_too=flags, ours_too=None) as (server,):
        yield server


@contextmanager
def own_servers(
    apiserver: Path | None,
    log: Path | None = None,
    *,
    theirs_too: Sequence[str] = (),
    ours_too: Sequence[str] | None = (),
) -> Iterator[list[Server]]:
    """Start the kube-apiserver and Quarterdeck, and remove them with their data when the block ends.

    Args:
        apiserver: the program. None starts only Quarterdeck.
        log: the file to which the log of Quarterdeck is copied at the end.
        theirs_too: more flags for the kube-apiserver.
        ours_too: more flags for Quarterdeck. None starts only the kube-apiserver.
    """
    etcd = shutil.which("etcd")
    if apiserver and etcd is None:
        raise SetUpError("etcd is not installed; Debian's package is etcd-server")
    with ExitStack() as stack:
        parent = _MEMORY if os.access(_MEMORY, os.W_OK) else None
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="api-diff-", dir=parent)))
        pki = Pki.create(folder / "pki")
        admin, member = pki.admin, pki.ensure(identity.member("r1"), ["127.0.0.1"])
        token = secrets.token_hex()
        (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        etcd_url, etcd_peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        theirs, ours, peer, metrics = (free_port() for _ in range(4))
        commands = {
            "etcd": (
                etcd, f"--data-dir={folder / 'etcd'}", "--unsafe-no-fsync", f"--listen-client-urls={etcd_url}",
                f"--advertise-client-urls={etcd_url}", f"--listen-peer-urls={etcd_peer}",
            ),
            "kube-apiserver": (
                apiserver, f"--etcd-servers={etcd_url}", "--bind-address=127.0.0.1", f"--secure-port={theirs}",
                "--permit-address-sharing", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
                f"--tls-cert-file={member.cert}", f"--tls-private-key-file={member.key}",
                f"--token-auth-file={folder / 'tokens.csv'}", "--authorization-mode=RBAC", "--allow-privileged",
                f"--service-account-key-file={member.key}", f"--service-account-signing-key-file={member.key}",
                "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
                "--service-account-max-token-expiration=8760h",
                f"--service-cluster-ip-range={_SERVICE_CIDR}", *theirs_too,
            ),
            "Quarterdeck": (
                sys.executable, "-m", "controlplane", "--name=r1", f"--data-dir={folder / 'r1'}",
                f"--initial-cluster=r1=127.0.0.1:{peer}@127.0.0.1:{ours}@127.0.0.1:{metrics}",
                f"--tls-ca={member.ca}", f"--tls-cert={member.cert}", f"--tls-key={member.key}", "--accept-tokens",
                f"--service-cidr={_SERVICE_CIDR}", "--controllers=-job-controller", "--no-scheduler",
                "--disable-admission-plugins=DefaultPodSecurity", *(ours_too or ()),
            ),
        }  # fmt: skip
        if apiserver is None:
            del commands["etcd"], commands["kube-apiserver"]
        if ours_too is None:
            del commands["Quarterdeck"]
        processes = {
            name: stack.enter_context(_process(folder / f"{name}.log", *command)) for name, command in commands.items()
        }
        if log:
            stack.callback(shutil.copyfile, folder / "Quarterdeck.log", log)
        users = {
            "kube-apiserver": (theirs, {"token": token}),
            "Quarterdeck": (ours, {"client-certificate": str(admin.cert), "client-key": str(admin.key)}),
        }
        servers = []
        for name in filter(processes.__contains__, users):
            port, user = users[name]
            servers.append(stack.enter_context(closing(_client(folder / f"{name}.yaml", port, member.ca, user))))
            _wait_until_ready(servers[-1], processes[name], folder / f"{name}.log")
        yield servers
