"""The control plane. ``docs/internals/architecture.md`` describes its packages."""

from controlplane import moved

moved.install()
