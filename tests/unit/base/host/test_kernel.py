"""The agent makes Linux system calls that some Python builds, such as conda-forge's, do not offer."""

from __future__ import annotations

import os
import select
import signal
import subprocess

import pytest

from controlplane.base.host import kernel


@pytest.fixture(params=["as it is", "without them"], autouse=True)
def _python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without them":
        monkeypatch.delattr(os, "memfd_create", raising=False)
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_a_process_is_signalled_and_its_end_is_seen() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        descriptor = kernel.pidfd_open(child.pid)
        try:
            assert not os.get_inheritable(descriptor)
            assert select.select([descriptor], [], [], 0)[0] == []
            kernel.pidfd_send_signal(descriptor, signal.SIGKILL)
            assert select.select([descriptor], [], [], 60)[0] == [descriptor]
            child.wait()
            with pytest.raises(ProcessLookupError):
                kernel.pidfd_send_signal(descriptor, signal.SIGKILL)
        finally:
            os.close(descriptor)
        with pytest.raises(ProcessLookupError):
            kernel.pidfd_open(child.pid)


def test_a_file_in_memory_takes_what_is_written() -> None:
    descriptor = kernel.memfd_create("a name")
    with open(descriptor, "w+b") as file:
        assert not os.get_inheritable(descriptor)
        file.write(b"secret")
        file.seek(0)
        assert file.read() == b"secret"
