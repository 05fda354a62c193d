"""Saves and loads the records of runs. An environment that may contain Secrets is kept apart, in memory."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

from node.layout import Layout, read_json, write_json
from node.runtime.record import ContainerRecord
from node.runtime.secret_memory import SecretMemory, is_in_memory

__all__ = ["save_record", "with_environment"]

log = logging.getLogger("quarterdeck.runtime")


def save_record(layout: Layout, memory: SecretMemory, record: ContainerRecord) -> None:
    """Write a record. Only commands in a running container need its environment. Raises OSError."""
    path = _path(layout, record)
    if record.env_has_secrets and record.finished_at_ms:
        if is_in_memory(path.parent):
            path.unlink(missing_ok=True)
        record = replace(record, env=None)
    elif record.env_has_secrets and record.env is not None and memory.is_available:
        memory.make(path.parent)
        write_json(path, record.env)
        record = replace(record, env=None)
    write_json(layout.record(record.pod_uid, record.id), record.to_json())


def with_environment(layout: Layout, memory: SecretMemory, record: ContainerRecord) -> ContainerRecord:
    """Complete a record that was read. Move the environment of a release up to 0.9.0 off the disk."""
    path = _path(layout, record)
    if record.env is None:
        return replace(record, env=read_json(path)) if is_in_memory(path.parent) else record
    if record.env_has_secrets:
        try:
            save_record(layout, memory, record)
        except OSError as error:
            log.warning("event=environment_stays_on_disk container=%s why=%s", record.id, error)
    return record


def _path(layout: Layout, record: ContainerRecord) -> Path:
    return layout.environments(record.pod_uid) / layout.record(record.pod_uid, record.id).name
