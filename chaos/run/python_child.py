"""The program that calls a user's Python function: ``python python_child.py REQUEST RESULT``. Both files are JSON.
It exits with ``EX_CONFIG`` if the function does not exist or does not take the arguments.

It imports nothing of Quarterdeck, so it starts quickly, and the user's modules may have any name.
"""

from __future__ import annotations

import sys

if __name__ == "__main__":
    import importlib
    import inspect
    import json
    import os
    from pathlib import Path

    request = json.loads(Path(sys.argv[1]).read_text())
    result = Path(sys.argv[2])
    sys.path.insert(0, request["folder"])
    try:
        function = getattr(importlib.import_module(request["module"]), request["func"])
        signature = inspect.signature(function)
        offered = {name: value for name, value in request["offered"].items() if name in signature.parameters}
        signature.bind(**(request["arguments"] | offered))
    except (ImportError, SyntaxError, AttributeError, TypeError) as error:
        sys.stderr.write(f"\n{type(error).__name__}: {error}\n")
        sys.exit(os.EX_CONFIG)
    answer = function(**(request["arguments"] | offered))
    result.write_text(json.dumps(answer, default=str))
