"""The earlier name of ``python -m tools.image``."""

import warnings

from tools.image import main

warnings.warn("deploy.image is deprecated; use tools.image", DeprecationWarning, 1 if __name__ == "__main__" else 2)

if __name__ == "__main__":
    main()
