"""Helpers that ``test_daemonset`` shares with other test files."""

from __future__ import annotations

SET = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: log}
spec:
  selector: {matchLabels: {app: log}}
  template:
    metadata: {labels: {app: log}}
    spec: {containers: [{name: main, image: host, command: [sleep]}]}
"""
