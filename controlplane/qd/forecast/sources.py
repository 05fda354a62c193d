"""Read the objects of any Kubernetes: from its HTTP API, or from files that kubectl has written.

``kubectl proxy`` makes the connection, so all of kubectl's credentials work, and this process never sees them. The
proxy listens in a private folder, and passes only GET requests for the lists in ``KINDS``.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import decode_text
from controlplane.kube.encoding.documents import DocumentError, load_yaml_documents
from controlplane.kube.encoding.envelope import ENVELOPE
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ListMeta
from controlplane.qd.forecast.objects import KINDS, ClusterObjects
from controlplane.qd.forecast.result import some

__all__ = ["NoAnswerError", "read_dump", "read_through_kubectl"]

#: The limit for each file of a dump, and for all pages of one list.
_BYTES_MAX: Final = 1 << 30
#: The time for each list. It includes a login in a browser.
_LIST_S: Final = 120.0
_ACCEPT: Final = {"Accept": "application/vnd.kubernetes.protobuf, application/json"}
_BY_NAME: Final = {(info_of(kind).api_version.rpartition("/")[0], kind.__name__): kind for kind in KINDS}
#: ``kubectl cluster-info dump`` prints logs between its lists.
_LOGS: Final = r"(?s)\n==== START logs for .*?(?:==== END logs for [^\n]*|\Z)"


class NoAnswerError(QuarterdeckError):
    """The API server cannot be reached, or its answer is not a list."""


async def read_through_kubectl(options: Sequence[str]) -> ClusterObjects:
    """Read the cluster that these options of kubectl choose. Messages of kubectl go to standard error.

    Raises:
        ConfigError: kubectl is missing, or refuses the kubeconfig.
        QuarterdeckError: nodes or pods cannot be listed.
    """
    found = ClusterObjects(backups=None, version="")
    with ExitStack() as stack:
        connector = aiohttp.UnixConnector(_start_proxy(options, stack))
        async with aiohttp.ClientSession("http://localhost", connector=connector) as http:
            try:
                for kind in KINDS:
                    async with asyncio.timeout(_LIST_S):
                        await _read_list(http, kind, found)
                async with asyncio.timeout(_LIST_S), http.get("/version", allow_redirects=False) as answer:
                    if answer.status == 200:  # otherwise the nodes tell the version
                        found.version = str(parse_json(await answer.read()).get("gitVersion", ""))
            except TimeoutError:
                raise NoAnswerError(f"the API server has not sent a whole list within {_LIST_S:g} s") from None
            except (aiohttp.ClientError, ValueError, DecodeError) as error:
                raise NoAnswerError(f"cannot read the answer of the API server: {error}") from error
    return found


def _start_proxy(options: Sequence[str], stack: ExitStack) -> str:
    if (kubectl := shutil.which("kubectl")) is None:
        raise ConfigError("reading a cluster by its kubeconfig needs kubectl on PATH; install it, or use --file")
    view = [kubectl, *options, "config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}"]
    if not (server := subprocess.run(view, stdout=subprocess.PIPE, text=True, check=False).stdout):
        raise ConfigError("kubectl finds no server in the kubeconfig; check the file and --context")
    socket = f"{stack.enter_context(tempfile.TemporaryDirectory(prefix='qd-'))}/api"
    flags = [f"--unix-socket={socket}", f"--accept-paths=^(/version|{'|'.join(map(_path, KINDS))})$"]
    flags += ["--reject-methods=^[^G]", *(["--append-server-path"] if urlsplit(server).path.strip("/") else [])]
    proxy = stack.enter_context(subprocess.Popen([kubectl, *options, "proxy", *flags], stdout=subprocess.PIPE))
    stack.callback(proxy.kill)
    if proxy.stdout is None or not proxy.stdout.read(1) or not Path(socket).exists():  # or it asks for a password
        release = ", and that kubectl is 1.23 or newer" if "--append-server-path" in flags else ""
        raise ConfigError(f"kubectl proxy did not start; check the credentials in the kubeconfig{release}")
    return socket


def _path(kind: type[Any]) -> str:
    info = info_of(kind)
    return f"/{'api' if info.api_version == 'v1' else 'apis'}/{info.api_version}/{info.resource.partition('.')[0]}"


async def _read_list(http: aiohttp.ClientSession, kind: type[Any], found: ClusterObjects) -> None:
    items, token, size = list[Any](), "", 0
    while True:
        query, body = {"limit": "500"} | ({"continue": token} if token else {}), bytearray()
        async with http.get(_path(kind), params=query, headers=_ACCEPT, allow_redirects=False) as answer:
            async for chunk in answer.content.iter_any():
                body += chunk
                if (size := size + len(chunk)) > _BYTES_MAX:
                    raise ValueError(f"{_path(kind)} has more than {_BYTES_MAX} bytes")
        if answer.status == 410 and token:  # the revision of the first page is compacted
            items, token = [], ""
        elif answer.status == 429:
            await asyncio.sleep(1)
        elif answer.status >= 500 and not found.lists:
            raise NoAnswerError("kubectl cannot reach the API server, or cannot get credentials")
        elif answer.status != 200:
            found.lacks(kind, f"{answer.status} {answer.reason}")
            return
        elif not (token := _read_page(bytes(body), kind, items, found)):
            found.lists[kind] = items
            return


def _read_page(body: bytes, kind: type[Any], items: list[Any], found: ClusterObjects) -> str:
    """Add the objects of a page to ``items``, and return the token of the next page."""
    if body.startswith(ENVELOPE):
        (raw,) = _fields(body[len(ENVELOPE) :], 2)
        items += map(kind.FromString, _fields(raw, 2))
        return str(getattr(ListMeta.FromString(b"".join(_fields(raw, 1))), "continue"))
    if not isinstance(page := parse_json(body), dict) or "items" not in page:
        raise ValueError(f"{_path(kind)} is not a list")
    items += filter(None, (_message(kind, one, found) for one in page["items"] or ()))
    return str((page.get("metadata") or {}).get("continue") or "")


def _fields(message: bytes, number: int) -> list[bytes]:
    fields: Any = UnknownFieldSet(Empty.FromString(message))
    return [one.data for one in fields if one.field_number == number]


def _message(kind: type[Any], values: Any, found: ClusterObjects) -> Any:
    made, reader = kind(), MessageReader(unknown=[])
    reader.read(values, made)
    if info_of(kind).namespaced:
        made.metadata.namespace = made.metadata.namespace or "default"
    made.metadata.uid = made.metadata.uid or queue_key(made)
    if wrong := reader.faults[0].field if reader.faults else "" if made.metadata.name else "metadata.name":
        found.unread.append(f"{kind.__name__} {queue_key(made)} is left out, because {wrong} is invalid")
        return None
    return made


def read_dump(paths: Sequence[Path]) -> ClusterObjects:
    """Read files, folders, and ``-`` for standard input. The last copy of an object counts.

    Raises:
        ConfigError: a file cannot be read, and the others lack nodes or pods.
        QuarterdeckError: nodes or pods are missing.
    """
    found, named = ClusterObjects(backups=None, version=""), defaultdict[type[Any], dict[str, Any]](dict)
    errors = []
    for path in paths:
        files = [one for one in sorted(path.rglob("*")) if one.suffix in (".json", ".yaml", ".yml") and one.is_file()]
        for file in files or [path]:
            try:
                for kind, items in _lists(_documents(file)):
                    named[kind] |= {queue_key(made): made for one in items if (made := _message(kind, one, found))}
            except ConfigError as error:
                errors.append(str(error))
    if errors and not (Node in named and Pod in named):
        raise ConfigError(some(errors))
    found.lists = {kind: list(objects.values()) for kind, objects in named.items()}
    pods, nodes = found.lists.get(Pod, ()), found.lists.get(Node, ())
    if odd := [f"{type(one).__name__} {queue_key(one)}" for one in (*nodes, *pods) if not _has_valid_state(one)]:
        found.unread.append(f"the phase or Ready condition of {some(odd)} is missing or invalid")
    if absent := sorted({pod.spec.nodeName for pod in pods} - {"", *map(queue_key, nodes)}):
        found.unread.append(f"the dump has pods on {some(absent)}, but not these nodes")
    found.unread += [f"a file is left out: {text}" for text in errors]
    unused = {"ReplicaSet", "StatefulSet", "Job"} - {ref.kind for pod in pods for ref in pod.metadata.ownerReferences}
    if not any(map(claims_of, pods)):
        unused |= {"PersistentVolumeClaim", "PersistentVolume", "StorageClass", "CSIDriver", "CSINode"}
    for kind in KINDS:
        if kind not in named and kind.__name__ not in unused:
            found.lacks(kind, "the dump has none")
    return found


def _has_valid_state(one: Node | Pod) -> bool:
    if isinstance(one, Pod) and one.status.phase != "Running":
        return one.status.phase in ("Pending", "Succeeded", "Failed", "Unknown")
    return any(c.type == "Ready" and c.status in ("True", "False", "Unknown") for c in one.status.conditions)


def _documents(file: Path) -> list[Any]:
    try:
        with open(0, "rb", closefd=False) if str(file) == "-" else file.open("rb") as stream:
            data = stream.read(_BYTES_MAX + 1)
        if len(data) > _BYTES_MAX:
            raise ConfigError(f"{file} has more than {_BYTES_MAX} bytes")
        # Remove the logs before decoding, because they may contain any bytes. In UTF-16, they are found only after it.
        text = re.sub(_LOGS, "", decode_text(re.sub(_LOGS.encode(), b"", data), str(file)))
        try:
            return [parse_json(text)]
        except ValueError:  # this parser is slower, but reads all other forms and explains errors
            return load_yaml_documents(text, bytes_max=_BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    except DocumentError as error:  # a quoted line could belong to a Secret
        raise ConfigError(f"{file}: {error.message.partition(': the line before')[0]}") from None


def _lists(documents: list[Any]) -> Iterator[tuple[type[Any], list[Any]]]:
    """Yield the objects of the wanted kinds. The items of a typed list such as PodList have no kind of their own."""
    for one in documents:
        if isinstance(one, list):
            yield from _lists([inner for inner in one if isinstance(inner, dict)])
        elif isinstance(one, dict):
            name, items = str(one.get("kind")), one["items"] if isinstance(one.get("items"), list) else []
            if kind := _BY_NAME.get((str(one.get("apiVersion")).rpartition("/")[0], name.removesuffix("List"))):
                yield kind, items if name.endswith("List") else [one]
            else:
                yield from _lists(items)
