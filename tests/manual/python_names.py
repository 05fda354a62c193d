"""The page about the public Python names, from ``__all__`` and the docstrings of the public modules."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from importlib import import_module

from tests.manual.markdown import code, prose, table

MODULES = ("quarterdeck", "controlplane.client", "controlplane.cloud.provider")
_EXAMPLE = """```python
import asyncio
from pathlib import Path

import grpc
from controlplane.pb.k8s.core_v1_pb2 import Pod
from quarterdeck import GrpcClient

pki = Path(".quarterdeck/pki")
ca, key, cert = ((pki / name).read_bytes() for name in ("ca.crt", "admin.key", "admin.crt"))


async def main():
    tls = grpc.ssl_channel_credentials(ca, key, cert)
    async with GrpcClient(["127.0.0.1:7410", "127.0.0.1:7420"], credentials=tls) as api:
        for pod in (await api.list(Pod, namespace="default")).items:
            print(pod.metadata.name, pod.status.phase)


asyncio.run(main())
```"""


def page() -> Iterator[str]:
    yield "# Python names"
    yield (
        "These are Quarterdeck's public Python names, which [stay compatible](releases.md#what-stays-compatible). "
        "Python's `help()` shows the types and the full texts."
    )
    yield "This program lists the pods of `make cluster`. The client uses another control-plane replica if one fails:"
    yield _EXAMPLE
    described: dict[object, str] = {}
    for module_name in MODULES:
        module = import_module(module_name)
        yield f"## {module_name}"
        for name in module.__all__:
            value = getattr(module, name)
            yield f"### {module_name}.{name}"
            if value in described:
                yield f"The same as `{described[value]}`."
            else:
                described[value] = f"{module_name}.{name}"
                yield from _description(name, value)


def _description(name: str, value: Callable[..., object]) -> Iterator[str]:
    if inspect.isfunction(value):
        yield code(_call(name, value))
    elif "__init__" in vars(value) and not getattr(value, "_is_protocol", False):
        yield code(_call(name, vars(value)["__init__"]))
    if summary := _summary(value):
        yield summary
    if inspect.isclass(value) and (rows := list(_members(value))):
        yield table(("member", "meaning"), rows)


def _members(described: type) -> Iterator[tuple[str, str]]:
    ours = [base for base in reversed(described.__mro__) if base.__module__.startswith("controlplane.")]
    for name, member in {name: one for base in ours for name, one in vars(base).items()}.items():
        if name.startswith("_"):
            continue
        if isinstance(member, property):
            yield code(name), _summary(member)
        elif inspect.isfunction(member):
            yield code(_call(name, member)), _summary(getattr(described, name))


def _call(name: str, function: Callable[..., object]) -> str:
    """Return a call with the names of all arguments. Optional arguments end with an equals sign."""
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    arguments = (
        f"{stars.get(one.kind, '')}{one.name}{'' if one.default is one.empty else '='}"
        for one in inspect.signature(function).parameters.values()
        if one.name != "self"
    )
    return f"{'await ' if inspect.iscoroutinefunction(function) else ''}{name}({', '.join(arguments)})"


def _summary(value: object) -> str:
    """Return the first paragraph of a docstring. A class does not inherit one, because that could be Python's own."""
    text = vars(value).get("__doc__") if inspect.isclass(value) else inspect.getdoc(value)
    return prose((text or "").partition("\n\n")[0])
