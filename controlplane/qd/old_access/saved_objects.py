"""Reviews the restore of a namespace from the backup of an earlier release.

Such a restore writes objects one by one, and waits for their pods. So the grants change the saved objects beforehand.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from controlplane.api.codec import to_dict
from controlplane.api.patches.json_patch import json_patch
from controlplane.api.patches.patch import merge_patch
from controlplane.kube.kinds import info_named
from controlplane.qd.old_access.decision import OldAccess, decide
from controlplane.qd.old_access.grants import Grant
from controlplane.qd.old_access.review import review_namespace
from controlplane.recovery.resources import Contents, ObjectId, object_of

__all__ = ["settle_namespace"]


def settle_namespace(
    saved: Contents, namespace: str, choice: OldAccess | None, say: Callable[[str], None], *, local_folder: Path | None
) -> None:
    """Change ``saved`` as the owner has decided. Raises ConfigError if the owner has to decide first."""
    for grant in decide(review_namespace(saved, namespace, local_folder=local_folder), choice, say):
        _change(saved, grant)


def _change(saved: Contents, grant: Grant) -> None:
    which = ObjectId(grant.kind, grant.namespace, grant.name)
    body = json.loads(grant.body)
    if not grant.is_new:
        patch = json_patch if isinstance(body, list) else merge_patch
        body = patch(to_dict(saved.objects[which]), body)
    saved.objects[which] = object_of(body)[1]
    saved.infos[which] = info_named(grant.api_version, grant.kind)
