"""The times after which each failure detector acts, in the order in which they notice a silent machine.

An early detector may only do what is cheap to undo, such as choosing another endpoint. Later ones evict pods, end
connections and move data. ``docs/operating/failures.md`` shows the timeline.
"""

from __future__ import annotations

from typing import Final

# -- the probes between nodes (``network.pulse``) ----------------------------------------------------------------------

#: With three rounds, rules can change before a client repeats its first packet, which it does after a second.
PULSE_ROUND_S: Final = 0.15
PULSE_SILENT_ROUNDS: Final = 3
#: A silent machine is dead after this time, so an outage of five seconds ends no connection.
PULSE_DEAD_S: Final = 7.5

# -- the election of a movable address (``qd.machine.movable``) --------------------------------------------------------

ADVERT_S: Final = 0.2
#: After this time without an advert, the fittest machines begin to probe.
ADVERT_MISSED_S: Final = 0.35
#: A process shows at this interval that it works.
PROGRESS_S: Final = 1.0
#: A process or a disk hangs if it has made no progress for this long. A machine that is only busy stays below it.
HUNG_S: Final = 5.0
#: The kernel removes an address that its holder has not renewed for this long.
ADDRESS_LIFETIME_S: Final = 6

# -- Raft (``raft.config``) --------------------------------------------------------------------------------------------

RAFT_HEARTBEAT_MS: Final = 50
RAFT_ELECTION_MIN_MS: Final = 500
RAFT_ELECTION_MAX_MS: Final = 1000

# -- the sessions of agents (``node.link``, ``controllers.nodes``) -----------------------------------------------------

#: The interval of heartbeats in a cluster of up to 100 nodes. See :func:`heartbeat_interval_s`.
NODE_HEARTBEAT_S: Final = 0.5
#: An agent looks for another replica if its own has not answered a heartbeat for this long.
REPLICA_SILENT_S: Final = 1.0
#: A node is Suspect after the first time without a heartbeat, and dead after the second one as a Suspect.
NODE_SUSPECT_S: Final = 2.5
NODE_DEAD_AFTER_S: Final = 1.5
#: The stateless pods of a node whose disk has failed are replaced after this time, so that a short stall moves none.
BAD_DISK_EVICTION_S: Final = 10.0
#: After a reboot, an agent waits this long for a majority before it starts its stateless pods without one.
START_ALONE_S: Final = 5.0

# -- requests of replicas to pods and agents (``transport.ports.peer_watch``) ------------------------------------------

#: A machine that has acknowledged nothing for this long is dead.
PEER_DEAD_S: Final = 7.0

# -- the fence of volumes (``node.backup.fence``) ----------------------------------------------------------------------

VOLUME_FENCE_S: Final = 30.0

# -- the Leases of kubelets (``controllers.nodes``) --------------------------------------------------------------------

KUBELET_LEASE_S: Final = 50.0
#: The time between two renewals of a node's Lease, by its kubelet or by the manager.
LEASE_RENEWAL_S: Final = 10.0

# -- large clusters ----------------------------------------------------------------------------------------------------

# The *slack* is the time by which an agent extends the interval of its heartbeats.
_HEARTBEATS_PER_S: Final = 200
#: A move to another replica may take this many slacks. The agent needs one and a half to notice a silent replica, waits
#: for up to half of one so that not all agents move at once, and may need one for its welcome.
MOVING_SLACKS: Final = 3
#: In a large cluster, volumes fail over this much later, because many agents may still be arriving at busy replicas.
CROWDED_MOVE_S: Final = 120.0


def heartbeat_interval_s(nodes: int) -> float:
    """Return the interval at which all agents together send 200 heartbeats a second, but at most 10 s, as for kubelets.
    A longer one would let an ordinary move to another replica reach :data:`VOLUME_FENCE_S`."""
    return min(LEASE_RENEWAL_S, max(NODE_HEARTBEAT_S, nodes / _HEARTBEATS_PER_S))


def ping_interval_s(heartbeat_s: float) -> float:
    """Return the silence after which a node's view pings its replica. It exceeds the interval of heartbeats, whose
    answers make pings needless."""
    return heartbeat_s + REPLICA_SILENT_S / 2


def refresh_interval_s(slack_s: float) -> float:
    """Return the interval at which an agent checks the volumes of its pods, for example for expiring tokens. The
    longest interval is that of a kubelet."""
    return min(90.0, 10 * (NODE_HEARTBEAT_S + slack_s))
