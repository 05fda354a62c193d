"""Starts the program in ``node.runtime.helper``.

The name and the arguments of this file must not change. During an upgrade, the running agent of the previous release
starts this file.
"""

import os
import sys

if __name__ == "__main__":
    # Skip the package's __init__.py. It installs the old names of modules, whose imports would delay every container.
    package = sys.modules["node"] = type(sys)("node")
    package.__path__ = [os.path.dirname(os.path.dirname(os.path.abspath(__file__)))]
    from node.runtime.helper.main import main

    main()
