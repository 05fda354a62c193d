"""Remembers to which cluster a node's pods and volumes belong. ``controlplane.api.nodes.lineage`` has the rule."""

from __future__ import annotations

import logging

from controlplane.base.agent_state.lineage import LINEAGE_FILE
from node.layout import Layout, write_atomic

__all__ = ["OwnLineage"]

log = logging.getLogger("quarterdeck.agent")


class OwnLineage:
    """The lineage of the last cluster that has welcomed this node. The owner gives the node to another cluster by
    deleting the file, also while the agent runs."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._path = layout.root / LINEAGE_FILE
        self._known = ""
        #: Whether the disk has refused the file. Its absence then says nothing.
        self._is_unsaved = False

    def claim(self) -> str:
        """Return the lineage that a cluster must have to command this node. Empty: the node has nothing to lose."""
        try:
            if not self._is_unsaved:
                self._known = self._read()
            if not self._layout.pod_uids() and not self._layout.volume_handles():
                return ""
        except OSError as error:
            log.warning("event=lineage_not_read reason=%s", error)
        return self._known

    def remember(self, lineage: str) -> None:
        """Save the lineage in a Welcome. Replicas of 0.9.0 name none."""
        if not lineage:
            return
        self._known = lineage
        try:
            if self._read() != lineage:
                write_atomic(self._path, f"{lineage}\n".encode(), durable=True)
            self._is_unsaved = False
        except OSError as error:
            self._is_unsaved = True
            log.warning("event=lineage_not_saved reason=%s", error)

    def _read(self) -> str:
        try:
            return self._path.read_text(errors="replace").strip()
        except FileNotFoundError:
            return ""
