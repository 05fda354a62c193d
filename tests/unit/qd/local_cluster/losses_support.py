"""Folders of local clusters that have lost some of their files."""

from __future__ import annotations

from controlplane.diagnosis.cluster import diagnose
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.facts import facts_of
from controlplane.qd.local_cluster.spec import plan


def cluster_with(folder, *paths, store="embedded"):
    made = LocalCluster.create(folder, plan(replicas=3, nodes=1, port_base=21400, store=store, archive="archive"))
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).touch()
    return made


def advice_of(cluster):
    return {one.about.split()[1]: one.remedy for one in diagnose([], None, local=facts_of(cluster))}
