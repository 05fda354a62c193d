version: v2
breaking:
  # Numbers, types and names stay, and nothing is deleted. Definitions may move to another file of their package.
  use:
    - PACKAGE
