"""Machines that wait for ever for the holder's answer to their bids, so that a holder that receives nothing keeps the
address."""

from math import inf

from controlplane.qd.machine.movable import election

election._UNANSWERED_S = inf  # type: ignore[misc]
