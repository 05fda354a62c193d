"""Attempts to pull an image for a pod, with the events, reasons and pauses of the kubelet."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.timing.backoff import Backoff
from node.runtime.base import ImageError, Tell

__all__ = ["NotPulledError", "PullAttempts", "is_unanswered", "never_pulled", "tell_present"]

#: The pause after a failed pull. It doubles with each further failure, up to the maximum.
_PAUSE_S_MIN: Final = 10.0
_PAUSE_S_MAX: Final = 300.0
_MINUTE_S: Final = 60


class NotPulledError(QuarterdeckError):
    """The image cannot be pulled; the message says why. ``is_unreachable``: no registry has answered."""

    def __init__(self, message: str, *, is_unreachable: bool = False) -> None:
        super().__init__(message)
        self.is_unreachable = is_unreachable


@dataclass(slots=True)
class _Failure:
    why: str
    backoff: Backoff
    until_s: float
    is_told: bool = False


class PullAttempts:
    """Pulls images for pods, and pauses after failures.

    Failures are stored by pod and image, because another pod may have other credentials.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failures: dict[tuple[str, str], _Failure] = {}

    async def run(self, uid: str, image: str, pull: Callable[[], Awaitable[int]], tell: Tell) -> None:
        """Pull an image, unless the last pull has failed and the pause after it has not ended.

        Args:
            uid: the UID of the pod. Empty for the command of a user, which does not wait for the end of a pause.
            pull: returns the size of the image in bytes; raises NotPulledError.
            tell: adds an event to the pod.

        Raises:
            ImageError: the image cannot be pulled now. The reason is ErrImagePull or ImagePullBackOff.
        """
        key, began_s = (uid, image), self._clock.monotonic()
        last = self._failures.get(key) if uid else None
        if last is not None and began_s < last.until_s:
            if not last.is_told:
                last.is_told = True
                tell("Normal", "BackOff", f'Back-off pulling image "{image}"')
            raise ImageError("ImagePullBackOff", f'Back-off pulling image "{image}": ErrImagePull: {last.why}')
        tell("Normal", "Pulling", f'Pulling image "{image}"')
        try:
            size = await pull()
        except NotPulledError as error:
            now_s = self._clock.monotonic()
            backoff = last.backoff if last is not None else Backoff(base_s=_PAUSE_S_MIN, cap_s=_PAUSE_S_MAX)
            # Remove old failures, because their pods may have been deleted.
            self._failures = {one: old for one, old in self._failures.items() if now_s < old.until_s + _PAUSE_S_MAX}
            self._failures[key] = _Failure(str(error), backoff, now_s + backoff.next_s())
            raise ImageError("ErrImagePull", str(error)) from error
        self._failures.pop(key, None)
        took = _duration(self._clock.monotonic() - began_s)
        text = f'Successfully pulled image "{image}" in {took} ({took} including waiting). Image size: {size} bytes.'
        tell("Normal", "Pulled", text)

    def forget(self, uid: str) -> None:
        """Forget the failures of a pod that is gone."""
        self._failures = {key: failure for key, failure in self._failures.items() if key[0] != uid}


def is_unanswered(error: ImageError) -> bool:
    """Return whether :meth:`PullAttempts.run` has failed because no registry could be reached."""
    return isinstance(error.__cause__, NotPulledError) and error.__cause__.is_unreachable


def never_pulled(image: str) -> ImageError:
    """Return the error for a stored image that a pod may not use, if no registry may be asked."""
    why = "the pod has no credentials that have pulled it on this node, and it may not be pulled again"
    remedy = "add imagePullSecrets, and use imagePullPolicy IfNotPresent"
    return ImageError("ErrImageNeverPull", f'Container image "{image}" cannot be used, because {why}: {remedy}')


def tell_present(image: str, tell: Tell) -> None:
    """Add the event that the image is present, so no pull is necessary."""
    tell("Normal", "Pulled", f'Container image "{image}" already present on machine')


def _duration(seconds: float) -> str:
    """Format a duration as Go does: 345ms, 1.234s, 2m3.5s."""
    if seconds < 1:
        return f"{int(seconds * 1000)}ms"
    minutes, rest = divmod(seconds, _MINUTE_S)
    text = f"{rest:.3f}".rstrip("0").rstrip(".")
    return f"{int(minutes)}m{text}s" if minutes else f"{text}s"
