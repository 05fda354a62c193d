"""The cause that the diagnosis names for each fault of chaos, from the cluster's own answers."""

from __future__ import annotations

#: Fault → cause. Other faults pass by themselves, or are ordinary operations such as a drain. Only the list of undo
#: steps reveals those.
CAUSE_OF = {
    **dict.fromkeys(("kill", "stop", "pause", "zone-loss", "lose-unsynced", "tear", "flip"), "replica_down"),
    **dict.fromkeys(("kill-cutting", "kill-receiving", "member-replace", "member-remove"), "replica_down"),
    **dict.fromkeys(("node-death", "kubelet-kill", "kubelet-cut-off"), "node_not_ready"),
    **dict.fromkeys(("disk-full", "disk-error"), "disk_refuses"),
    **dict.fromkeys(("clock-step", "clock-skew", "monotonic-jump"), "clock_off"),
    "partition": "link_down",
    "latency": "link_slow",
    "pause-manager": "manager_down",
    "lose-control-plane": "no_majority",
}
