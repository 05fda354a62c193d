"""A bucket on loopback that is as slow as Amazon's can be. The replicas reach it with the real s3fs."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any, Final, Self
from unittest.mock import patch

from controlplane.recovery.names import SegmentName

__all__ = ["SlowBucket"]

_DELAY_S: Final = 0.2
_VARIABLES: Final = {
    "AWS_ACCESS_KEY_ID": "drill",
    "AWS_SECRET_ACCESS_KEY": "drill",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class SlowBucket:
    """Serves moto's S3 during a ``with`` block, and delays every request. Child processes get its credentials."""

    def __init__(self) -> None:
        self.url = ""
        self._stack = ExitStack()
        #: Each uploaded segment, with the monotonic time at which the bucket had it.
        self._segments: list[tuple[SegmentName, float]] = []

    def __enter__(self) -> Self:
        # These imports are slow.
        from moto.moto_server.werkzeug_app import create_backend_app
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._app = create_backend_app("s3")
        self._app.test_client().put("/backups")
        server = make_server("127.0.0.1", 0, self._serve, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._stack.callback(server.shutdown)
        self._stack.enter_context(patch.dict(os.environ, _VARIABLES))
        self.url = f"s3://backups/drill?endpoint_url=http://127.0.0.1:{server.server_port}&region=us-east-1"
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _serve(self, request: dict[str, Any], respond: Any) -> Iterable[bytes]:
        time.sleep(_DELAY_S)
        answer: Iterable[bytes] = self._app(request, respond)
        if request["REQUEST_METHOD"] == "PUT" and (name := SegmentName.parse(request["PATH_INFO"].rpartition("/")[2])):
            self._segments.append((name, time.monotonic()))
        return answer

    def stored_s(self, revision: int) -> float:
        """Return the monotonic time at which the log reached a revision, or infinity if it has not."""
        return next((at_s for name, at_s in self._segments if name.revision >= revision), math.inf)

    def has_merged(self) -> bool:
        return any(name.packed for name, _ in self._segments)
