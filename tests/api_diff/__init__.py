"""The differential test: it sends the same requests to a kube-apiserver and to Quarterdeck, and compares the answers.

``python -m tests.api_diff --help`` describes the command. ``data`` describes the YAML files in this folder.
"""
