"""The stored cluster of every release has the protections of a new cluster, as soon as this release serves it."""
