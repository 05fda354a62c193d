"""Creates the elements of an HTML page. Text is always safe, because the serializer escapes it."""

from __future__ import annotations

from xml.etree.ElementTree import Element, tostring


def element(tag: str, *children: Element | str | None, **attributes: object) -> Element:
    """Create an element: ``element("td", "12", class_="number")`` gives ``<td class="number">12</td>``. Children that
    are None are left out. ``_`` in the name of an attribute becomes ``-``."""
    made = Element(tag, {name.rstrip("_").replace("_", "-"): str(value) for name, value in attributes.items()})
    last: Element | None = None
    for child in children:
        if isinstance(child, Element):
            made.append(child)
            last = child
        elif child is not None and last is None:
            made.text = (made.text or "") + child
        elif child is not None and last is not None:
            last.tail = (last.tail or "") + child
    return made


def document(root: Element) -> str:
    """Return the page as text."""
    return "<!doctype html>\n" + tostring(root, encoding="unicode", method="html") + "\n"
