"""Writes JUnit XML, which CI systems can show. Create the test cases with ``markup.element``."""

from __future__ import annotations

import re
from typing import Final
from xml.etree.ElementTree import Element, indent, tostring

from controlplane.base.formats.markup import element

__all__ = ["junit_document", "junit_suite"]

#: Characters that XML 1.0 does not allow, not even escaped.
_FORBIDDEN: Final = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def junit_suite(name: str, *children: Element | None, time_s: float = 0.0) -> Element:
    """Return a test suite that counts its test cases and their outcomes. Children that are None are left out."""
    suite = element("testsuite", *children, name=name, time=f"{time_s:.3f}")
    suite.set("tests", str(len(suite.findall("testcase"))))
    for attribute, outcome in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(attribute, str(len(suite.findall(f"testcase[{outcome}]"))))
    return suite


def junit_document(*suites: Element, **attributes: str) -> str:
    """Return the text of a file with these suites. Characters that XML does not allow are replaced."""
    root = element("testsuites", *suites, **attributes)
    indent(root)
    text = _FORBIDDEN.sub("\ufffd", tostring(root, encoding="unicode"))
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{text}\n'
