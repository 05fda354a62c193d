"""The control plane. ``docs/architecture.md`` describes its packages."""

from controlplane import moved

moved.install()
