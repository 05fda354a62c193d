"""Common parts of all commands: the cluster's address, running coroutines, and error messages with exit codes."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import wraps
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NoReturn, Protocol

import click
from rich.console import Console

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.presence import exists
from controlplane.base.formats.text import printable
from controlplane.base.rand import SystemRand
from controlplane.client import ApiClient, ApiError, GrpcClient, UnavailableError
from controlplane.client.endpoints import parse_endpoints
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.cli_common.reach import PATIENCE_S, obstacle
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.transport.tls import Reloader, TlsFiles

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient
    from controlplane.local.pki import Pki
    from controlplane.qd.cli_common.kubeconfig import KubeconfigCluster
    from controlplane.qd.machine.admin import ClusterAdmin

__all__ = [
    "EXIT_INTERRUPTED",
    "EXIT_REFUSED",
    "EXIT_UNREACHABLE",
    "EXIT_USAGE",
    "CliSettings",
    "Client",
    "CommandError",
    "api_error_text",
    "coroutine",
    "err",
    "fail",
    "find_folder",
    "settings_of",
]

EXIT_REFUSED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_INTERRUPTED = 130
#: Key in ``click.Context.meta``: the name of the kubeconfig's context, once the command has used its endpoints.
USED_CONTEXT = "quarterdeck.used_context"


class _Messages(Console):
    """Escapes control characters, because messages often contain text from servers or objects."""

    def print(self, *objects: Any, **options: Any) -> None:
        shown = (printable(one, keep="\n") if isinstance(one, str) else one for one in objects)
        super().print(*shown, **options)


#: Prints messages and progress to standard error, so that standard output can be piped. Markup is off, because a path
#: or an address may contain brackets and colons.
err = _Messages(stderr=True, highlight=False, soft_wrap=True, markup=False, emoji=False)

#: Keys in a command's context: the task that finds out why there is no answer, and its result.
_LOOK = "quarterdeck.look"
_OBSTACLE = "quarterdeck.obstacle"


class Client(ApiClient, Protocol):
    """The client of a command: the resource API, container logs, and a method to close it."""

    def logs(self, request: api_pb2.LogsRequest) -> AsyncIterator[bytes]:
        """Yield a container's log in pieces."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


class CommandError(click.ClickException):
    """Ends the command with this exit code, and prints the message unchanged to standard error."""

    def __init__(self, message: str, code: int = EXIT_REFUSED) -> None:
        super().__init__(message)
        # click declares the exit code on the class, but reads it from the exception.
        self.exit_code = code  # type: ignore[misc]

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the message."""
        click.echo(printable(self.message, keep="\n"), file=file, err=True)


@dataclass(frozen=True, slots=True)
class CliSettings:
    """The options before the sub-command, and how to connect to the cluster.

    Attributes:
        endpoints: the given endpoints. Empty: use those of the local cluster.
        folder: the given folder of the local cluster. None: use the nearest one.
        tls: the given certificate files. None: use the administrator's certificate of the local cluster, if it uses
            TLS.
        namespace: the namespace for commands that name none. Empty: ``default``.
        connect: creates the client for endpoints, instead of GrpcClient.
        connect_http: the same for the client of the HTTP API.
        context_namespace, context_tls: the namespace and the user of ``KUBECONFIG``, if it names the same cluster as
            the other settings do.
    """

    endpoints: tuple[str, ...] = ()
    folder: Path | None = None
    tls: TlsFiles | None = None
    connect: Callable[[Sequence[str]], Client] | None = None
    namespace: str = ""
    connect_http: Callable[[Sequence[str]], AbstractAsyncContextManager[HttpClient]] | None = None
    context_namespace: str = ""
    context_tls: TlsFiles | None = None
    _kubeconfigs: dict[str, KubeconfigCluster | ConfigError] = field(default_factory=dict, init=False, compare=False)

    @classmethod
    def said(
        cls,
        given: CliSettings | None,
        *,
        endpoints: str | None,
        folder: Path | None,
        ca: Path | None,
        cert: Path | None,
        key: Path | None,
        namespace: str | None,
    ) -> CliSettings:
        """Create the settings from the options before the sub-command. Other values come from ``given``, which a Python
        caller can pass.

        Raises:
            UsageError: only some of the three certificate files were given.
        """
        given = given or cls()
        tls = given.tls
        if ca or cert or key:
            if not (ca and cert and key):
                raise click.UsageError("--ca, --cert and --key must be given together")
            tls = TlsFiles(ca, cert, key)
        chosen = tuple(part.strip() for part in (endpoints or "").split(",") if part.strip())
        return replace(
            given,
            endpoints=chosen or given.endpoints,
            folder=folder or given.folder,
            tls=tls,
            namespace=namespace or given.namespace,
        )

    def resolve_endpoints(self) -> list[str]:
        """Return the given endpoints, or those of the local cluster, of this machine, or of ``KUBECONFIG``.

        Raises:
            ConfigError: there are no endpoints, or one is not HOST:PORT. The message says what to do.
        """
        if self.endpoints:
            return parse_endpoints(",".join(self.endpoints))
        if (machine := self._machine()) is not None:
            return machine[0]
        if self.folder is not None:
            return LocalCluster.open(self.folder).spec.endpoints
        folder = find_folder()
        if folder is not None:
            return LocalCluster.open(folder).spec.endpoints
        if (named := self.kubeconfig()) is not None:
            if (context := click.get_current_context(silent=True)) is not None:
                context.meta[USED_CONTEXT] = named.context
            return list(named.endpoints)
        raise ConfigError(
            f"no cluster: there is no {FOLDER} in this folder or its parents. Start a cluster with "
            f"`{hints.start()}`, or name one with KUBECONFIG, --endpoints HOST:PORT,HOST:PORT or QD_ENDPOINTS"
        )

    def has_cluster(self) -> bool:
        """Whether the options, the current folder, this machine or ``KUBECONFIG`` name a cluster that qd can use."""
        with suppress(ConfigError):
            if self.kubeconfig() is not None:
                return True
        return self.tls is not None or self.has_own_cluster()

    def has_own_cluster(self) -> bool:
        """Whether the options, the current folder or this machine name a cluster."""
        return bool(self.endpoints or self.folder or find_folder() or self._machine())

    def default_namespace(self) -> str:
        """Return the given namespace, or that of the kubeconfig if it names the cluster, or ``default``."""
        with suppress(ConfigError):  # the command reports the error when it connects
            if not self.namespace and (named := self.kubeconfig()) is not None:
                return named.namespace or "default"
        return self.namespace or self.context_namespace or "default"

    def kubeconfig(self) -> KubeconfigCluster | None:
        """Return the cluster of ``KUBECONFIG``, unless anything else names a cluster. Raises ConfigError."""
        files = os.environ.get("KUBECONFIG", "").strip(os.pathsep)
        if not files or self.has_own_cluster():
            return None
        if files not in self._kubeconfigs:
            from controlplane.qd.cli_common.kubeconfig import read_kubeconfig  # a slow import: YAML

            try:
                self._kubeconfigs[files] = read_kubeconfig(files, self.tls)
            except ConfigError as error:
                self._kubeconfigs[files] = ConfigError(f"no cluster here, and qd cannot use KUBECONFIG: {error}")
        # An error is kept too: after a later success, the command would use the wrong namespace.
        if isinstance(found := self._kubeconfigs[files], ConfigError):
            raise found
        return found

    def local_at(self, endpoints: Sequence[str]) -> LocalCluster | None:
        """Return the local cluster, if the endpoints belong to it."""
        try:
            cluster = self.local()
        except ConfigError:
            return None
        return cluster if set(endpoints) <= set(cluster.spec.endpoints) else None

    def local_folder(self) -> Path | None:
        """Return the folder of the local cluster, if the settings refer to it."""
        cluster = self.local_at(self.endpoints)
        return None if cluster is None else cluster.root

    def client(self) -> Client:
        """Return a client of the cluster. Close it when done."""
        endpoints = self.resolve_endpoints()
        if self.connect is not None:
            return self.connect(endpoints)
        credentials = self.credentials()
        self._start_looking()
        return GrpcClient(endpoints, credentials=credentials)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Client]:
        """Return a context manager for a client of the cluster."""
        client = self.client()
        try:
            yield client
        finally:
            await client.close()

    def admin(self) -> ClusterAdmin:
        """Return the clients for a maintenance operation, as a context manager."""
        from controlplane.qd.machine.admin import ClusterAdmin  # a slow import: cryptography

        return ClusterAdmin(self.resolve_endpoints(), self.credentials(), err.print)

    async def report(self, action: str) -> None:
        """Tell the timeline that the user has changed a setting. A failure only prints a warning."""
        from controlplane.qd.machine.admin import host_name, login_name, report_action  # a slow import: cryptography

        text = f"{login_name()}@{host_name(self.credentials())} {action}"
        async with self.connected() as client:
            await report_action(client, text, err.print, SystemClock(), SystemRand())

    def command_line(self) -> str:
        """Return ``qd`` with the options that chose the cluster, so that a printed command reaches no other one."""
        words = ["qd"]
        if self.endpoints:
            words += ["--endpoints", ",".join(self.endpoints)]
        paths = {"--folder": self.folder}
        if (tls := self.tls) is not None:
            paths |= {"--ca": tls.ca, "--cert": tls.cert, "--key": tls.key}
        words += [word for option, path in paths.items() if path is not None for word in (option, str(path.absolute()))]
        if self.kubeconfig() is not None:
            files = map(os.path.abspath, filter(None, os.environ["KUBECONFIG"].split(os.pathsep)))
            words = ["env", f"KUBECONFIG={os.pathsep.join(files)}", *words]
        return shlex.join(words)

    def http(self) -> AbstractAsyncContextManager[HttpClient]:
        """Return a client of the cluster's HTTP API, which serves discovery and Tables."""
        from controlplane.client.http_client import HttpClient  # a slow import: aiohttp

        endpoints = self.resolve_endpoints()
        if self.connect_http is not None:
            return self.connect_http(endpoints)
        credentials = self.credentials()
        self._start_looking()
        return HttpClient(endpoints, credentials)

    def _start_looking(self) -> None:
        context = click.get_current_context(silent=True)
        if context is not None:
            context.meta[_LOOK] = asyncio.create_task(self._look(context, asyncio.current_task()))

    async def _look(self, context: click.Context, command: asyncio.Task[Any] | None) -> None:
        """End the command if it waits for an answer that cannot come."""
        await asyncio.sleep(PATIENCE_S)
        if (why := await self.obstacle(passing=True)) is None:
            return
        context.meta[_OBSTACLE] = await self.obstacle()
        if context.meta[_OBSTACLE] is None:
            err.print(f"{why}\nretrying for some seconds")
        elif command is not None:
            command.cancel()

    async def obstacle(self, *, passing: bool = False) -> str | None:
        """Return why no endpoint answers, or None if the reason is not certain. With ``passing``, also return reasons
        that may disappear soon."""
        endpoints = self.resolve_endpoints()
        folder = self.folder or find_folder()
        cluster = LocalCluster.open(folder) if folder is not None and LocalCluster.exists(folder) else None
        if cluster is not None and not set(endpoints) <= set(cluster.spec.endpoints):
            cluster = None
        return await obstacle(endpoints, self.credentials(), cluster, passing=passing)

    def credentials(self) -> Reloader | None:
        """Return the client certificate for the endpoints, or None to connect without TLS. Raises ConfigError if the
        files are invalid."""
        files = self.tls_files()
        return Reloader(files) if files is not None else None

    def tls_files(self) -> TlsFiles | None:
        """Return the given certificate files, or the administrator's files of the local cluster to which the endpoints
        belong."""
        if (given := self.tls or self.context_tls) is not None:
            return given
        if (named := self.kubeconfig()) is not None:
            return named.tls
        if (machine := self._machine()) is not None and set(self.endpoints) <= set(machine[0]):
            return machine[1]
        folder = self.folder or find_folder()
        if folder is None or not LocalCluster.exists(folder):
            return None
        cluster = LocalCluster.open(folder)
        theirs = not self.endpoints or set(self.resolve_endpoints()) <= set(cluster.spec.endpoints)
        return cluster.pki.admin if cluster.spec.tls and theirs else None

    def _machine(self) -> tuple[list[str], TlsFiles] | None:
        """Return the replicas and the certificate of the machine that `qd server` or `qd join` runs here. Return None
        if there is a local cluster, which takes precedence."""
        if LocalCluster.exists(self.folder) if self.folder is not None else find_folder() is not None:
            return None
        from controlplane.qd.machine.settings import reached_from_here  # a slow import: cryptography

        return reached_from_here(self.folder)

    def pki(self) -> Pki:
        """Return the certificates of the local cluster here, of ``./pki``, or of this machine."""
        # These imports are slow.
        from controlplane.local import pki
        from controlplane.qd.machine.settings import default_folder

        if (cluster := self.folder or find_folder()) is not None:
            return pki.Pki(cluster / pki.FOLDER)
        if not exists(Path(pki.FOLDER)) and os.access(default_folder() / "machine.json", os.R_OK):
            return pki.Pki(default_folder() / pki.FOLDER)
        return pki.Pki(Path(pki.FOLDER))

    def local(self) -> LocalCluster:
        """Return the local cluster in the folder. Raises ConfigError if there is none."""
        return LocalCluster.open(self.folder or find_folder() or Path(FOLDER))


def find_folder(start: Path | None = None) -> Path | None:
    """Find the nearest ``.quarterdeck`` folder with a cluster, in this folder or above it."""
    here = (start or Path.cwd()).resolve()
    for directory in (here, *here.parents):
        if LocalCluster.exists(directory / FOLDER):
            return directory / FOLDER
    return None


def fail(message: str, code: int = EXIT_REFUSED) -> NoReturn:
    """End the program with ``error: message`` and an exit code."""
    raise CommandError(f"error: {message}", code)


def api_error_text(error: ApiError, about: str = "") -> str:
    """Format a server's error like kubectl. Causes that the message does not mention are listed below it.

    Args:
        about: prefix that names the object, such as ``name: ``, for messages that do not.
    """
    causes = [f"\n  * {cause.field}: {cause.message}" for cause in error.causes if cause.message not in error.message]
    return f"Error from server ({error.reason or error.code.name}): {about}{error.message}{''.join(causes)}"


def coroutine[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Make a click command from an async function. Expected errors become a message and an exit code."""

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return asyncio.run(function(*args, **kwargs))
        except asyncio.CancelledError:
            context = click.get_current_context(silent=True)
            if context is None or not context.meta.get(_OBSTACLE):
                raise
            fail(context.meta[_OBSTACLE], EXIT_UNREACHABLE)
        except UnavailableError as error:
            fail(_unreachable_text(error), EXIT_UNREACHABLE)
        except ApiError as error:
            raise CommandError(api_error_text(error)) from error
        except ConfigError as error:
            fail(str(error), EXIT_USAGE)
        except QuarterdeckError as error:
            fail(str(error))
        except KeyboardInterrupt:
            raise CommandError("interrupted", EXIT_INTERRUPTED) from None
        except BrokenPipeError:
            # The program that reads the output has ended (`qd get pods | head`), so exit without an error.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(0)

    return run


def _unreachable_text(error: UnavailableError) -> str:
    text = error.message
    context = click.get_current_context(silent=True)
    settings = context.find_object(CliSettings) if context is not None else None
    if settings is not None:
        why = asyncio.run(settings.obstacle(passing=True)) if settings.connect is None else None
        text = (
            why or f"{text}\ntried: {', '.join(settings.resolve_endpoints())}; `qd status` shows which replicas answer"
        )
    if error.unknown_outcome:
        text += "\nThe outcome is unknown: the write may have happened. Check this before you repeat it."
    return text


def settings_of(context: click.Context) -> CliSettings:
    """Return the settings from the command line of a context."""
    settings = context.find_object(CliSettings)
    if settings is None:
        raise ConfigError("the command was called without its group; use `qd`")
    return settings
