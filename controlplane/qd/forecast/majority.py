"""Decide whether the control plane survives the loss of machines. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import natural

__all__ = ["VotingReplicas"]


@dataclass(frozen=True, slots=True)
class VotingReplicas:
    """The replicas. A replica runs on the machine of the node with the same name, if there is one.

    Attributes:
        voters: empty if no replica has answered. With an external store, these are the running replicas.
        down: the voters that do not answer.
        zones: the zones of replicas that have no node, as far as they are known.
        store: whether each member of an external etcd is reachable.
        unread: why the replicas are unknown.
        programs: the nodes that run each program of Kubernetes' own control plane. The voters are then etcd's members.
    """

    voters: Sequence[str] = ()
    down: Collection[str] = ()
    zones: Mapping[str, str] = field(default_factory=dict)
    store: Sequence[bool] = ()
    unread: str = ""
    programs: Mapping[str, Collection[str]] = field(default_factory=dict)

    @staticmethod
    def of(answers: Sequence[ReplicaAnswer], zones: Mapping[str, str] | None = None) -> VotingReplicas:
        """Summarize the answers of all replicas."""
        heard = [one.status for one in answers if one.status is not None]
        if not heard:
            why = next((f": {one.error}" for one in answers if one.error), "")
            return VotingReplicas(
                unread=f"cannot read the status of any control-plane replica, so a lost majority is not noticed{why}"
            )
        newest, up = max(heard, key=lambda one: (one.term, one.applied_index)), {one.name for one in heard}
        store = [one.reachable for one in newest.store_members]
        voters = up if store else {one.name or one.peer_address for one in newest.members if not one.learner}
        return VotingReplicas(sorted(voters, key=natural), voters - up, zones or {}, store)

    def loss(self, machines: Collection[str] = ()) -> str:
        """Why the control plane stops without these machines, or an empty string."""
        for program, nodes in self.programs.items():
            if set(nodes) <= set(machines):
                return f"no {program} is left"
        left = [name for name in self.voters if name not in self.down and name not in machines]
        if self.store:
            if 2 * sum(self.store) <= len(self.store):
                return f"only {sum(self.store)} of {len(self.store)} members of etcd are reachable"
            return "" if left else "no control-plane replica is left"
        if not self.voters or 2 * len(left) > len(self.voters):
            return ""
        down = f" ({', '.join(sorted(self.down))} already down)" if self.down else ""
        return f"the majority is lost, with {len(left)} of {len(self.voters)} voters left{down}"
