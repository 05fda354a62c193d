"""The earlier name of ``python -m tools.image``."""

from tools.image import main

if __name__ == "__main__":
    main()
