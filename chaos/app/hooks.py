"""Says when Helm or Argo CD would apply an object. This module does no I/O."""

from __future__ import annotations

import re
from typing import Any, Final

from controlplane.kube.encoding.values import at

__all__ = [
    "AFTER",
    "BEFORE",
    "MAIN",
    "events_of",
    "hook_order",
    "is_deleted_after_success",
    "is_recreated",
    "stages_of",
]

BEFORE, MAIN, AFTER = "pre-install", "install", "post-install"
_STAGES: Final = {BEFORE: BEFORE, "presync": BEFORE, "sync": MAIN, "crd-install": MAIN, AFTER: AFTER, "postsync": AFTER}


def _words(manifest: Any, helm: str, argo: str) -> list[str]:
    annotations = at(manifest, "metadata", "annotations")
    value = at(annotations, f"helm.sh/{helm}") or at(annotations, f"argocd.argoproj.io/{argo}") or ""
    return str(value).lower().replace(",", " ").split()


def events_of(manifest: Any) -> list[str]:
    """Return the events for which an object is a hook, such as ``pre-delete``."""
    return _words(manifest, "hook", "hook")


def stages_of(manifest: Any) -> frozenset[str]:
    """Return the stages of an installation that apply an object. Hooks for tests, upgrades and deletions have none."""
    return frozenset(_STAGES[one] for one in events_of(manifest) or ["sync"] if one in _STAGES)


def hook_order(manifest: Any) -> tuple[int, bool, str]:
    """Return the key that sorts the hooks of a stage: by weight, then configuration before pods, then by name."""
    weight = "".join(_words(manifest, "hook-weight", "sync-wave"))
    number = int(weight) if re.fullmatch(r"[-+]?[0-9]{1,18}", weight) else 0
    return number, manifest["kind"] in ("Job", "Pod"), manifest["metadata"]["name"]


def is_deleted_after_success(manifest: Any) -> bool:
    """Report whether an object is a hook that is removed when its stage has succeeded. Helm keeps definitions."""
    policies = _words(manifest, "hook-delete-policy", "hook-delete-policy")
    may_go = MAIN not in stages_of(manifest) and manifest["kind"] != "CustomResourceDefinition"
    return may_go and not {"hook-succeeded", "hooksucceeded"}.isdisjoint(policies)


def is_recreated(manifest: Any) -> bool:
    """Report whether a hook replaces its copy from an earlier stage, and so runs again. That is the default policy."""
    policies = _words(manifest, "hook-delete-policy", "hook-delete-policy") or ["before-hook-creation"]
    may_go = manifest["kind"] not in ("CustomResourceDefinition", "Namespace")
    return may_go and not {"before-hook-creation", "beforehookcreation"}.isdisjoint(policies)
