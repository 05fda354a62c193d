"""Re-exports functions for snapshot files, because ``chaos`` may import ``qd`` but not ``recovery`` or ``store``."""

from __future__ import annotations

from controlplane.recovery.restore import Restored, plan_of, restore_live
from controlplane.recovery.snapshot_file import contents, verify
from controlplane.store.restores import RESTORES_KEY

__all__ = ["RESTORES_KEY", "Restored", "contents", "plan_of", "restore_live", "verify"]
