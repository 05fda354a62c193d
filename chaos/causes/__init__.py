"""Names the cause of each trial that an application did not pass, and the change to its manifests that removes it.

All functions are pure, and read only the history. A cause needs two things: the workload has the property, and the
failure coincides with the recorded effect of that property. Any other failure has the cause ``unknown``.

Start with ``explain``. ``scene`` has the evidence of one trial, and ``cause`` the result. There is one module for each
symptom: ``requests`` that failed, ``placement`` for pods that fit nowhere and drains that were blocked, and ``data``
for a failed check. ``advice`` makes their changes safe for data.
``dependencies`` has the causes in calls between services. ``timers`` says where Kubernetes would give
another result.
"""

from chaos.causes.cause import TrialCause
from chaos.causes.explain import AppResult, AppTrial, explain, is_app_run

__all__ = ["AppResult", "AppTrial", "TrialCause", "explain", "is_app_run"]
