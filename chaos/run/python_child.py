"""The program that calls a user's Python function: ``python python_child.py REQUEST RESULT``. Both files are JSON.

It imports nothing of Quarterdeck, so it starts quickly, and the user's modules may have any name.
"""

from __future__ import annotations

import sys

if __name__ == "__main__":
    import importlib
    import inspect
    import json
    from pathlib import Path

    request = json.loads(Path(sys.argv[1]).read_text())
    result = Path(sys.argv[2])
    sys.path.insert(0, request["folder"])
    function = getattr(importlib.import_module(request["module"]), request["func"])
    offered = {
        name: value for name, value in request["offered"].items() if name in inspect.signature(function).parameters
    }
    answer = function(**(request["arguments"] | offered))
    result.write_text(json.dumps(answer, default=str))
