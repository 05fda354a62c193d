"""Says which machine an experiment needs, if two idle cores are not enough."""

from __future__ import annotations

from chaos.experiment.file import Experiment

__all__ = ["needed_machine", "titled", "too_few_cores"]


def needed_machine(experiment: Experiment) -> str:
    """Return a text such as ``needs 4 cores``, or an empty string if the experiment declares no such need."""
    cores = experiment.settings.cores_min
    return f"needs {cores} cores" if cores > 1 else ""


def titled(experiment: Experiment) -> str:
    """Return the title of the experiment for a listing, with the machine that it needs."""
    needed = needed_machine(experiment)
    return f"{experiment.title} ({needed})" if needed else experiment.title


def too_few_cores(experiment: Experiment, cores: float) -> str:
    """Return a warning if the experiment needs more than this number of cores, and otherwise an empty string."""
    if not needed_machine(experiment) or cores >= experiment.settings.cores_min:
        return ""
    return (
        f"{experiment.name} {needed_machine(experiment)}, and this machine offers {cores:g}, so it may miss its "
        "budgets and FAIL. Use a larger machine, or --slack 10 for a tenth of the flood and longer time budgets."
    )
