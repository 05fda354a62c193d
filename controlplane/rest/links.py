"""Rewrites the links of a server behind the proxy, so that browsers follow them through the proxy. This module does no
I/O."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.limits import MIB

__all__ = ["LinkRewriter"]

#: Maximum number of bytes by which a page may grow. A page that would grow more is not rewritten.
_GROWTH_BYTES_MAX: Final = 2 * MIB
#: The attributes of HTML that contain one URL.
_URL_ATTRIBUTES: Final = frozenset(
    {"action", "background", "cite", "codebase", "data", "formaction", "href", "icon", "longdesc", "manifest",
     "poster", "profile", "src", "usemap"}
)  # fmt: skip
#: Elements whose content is not markup, with the patterns of their end tags.
_RAW_TEXT: Final = {name: re.compile(rf"</{name}|\Z", re.IGNORECASE) for name in ("script", "style", "textarea")}
# These patterns never backtrack, and accept a missing end. So their time is linear for every page.
_COMMENT_OR_TAG: Final = re.compile(r"<!--.*?(?:-->|\Z)|<([a-zA-Z][^\s/>]*+)", re.DOTALL)
_ATTRIBUTE: Final = re.compile(r"""[\s/]*+([^\s/>=]++)(?:\s*+=\s*+(?:"([^"]*+)"?|'([^']*+)'?|([^\s>]*+)))?""")


@dataclass(frozen=True, slots=True)
class LinkRewriter:
    """Rewrites the links of one server.

    Attributes:
        prefix: the path of the proxy, without a slash at its end.
        hosts: the server's host names and addresses, in the form that they have in a URL.
    """

    prefix: str
    hosts: Collection[str]

    def url(self, text: str) -> str:
        """Rewrite a URL. Relative paths and the URLs of other hosts stay as they are."""
        try:
            url = urlsplit(text)
        except ValueError:
            return text
        is_elsewhere = url.netloc not in self.hosts if url.netloc else bool(url.scheme)
        if is_elsewhere or not url.path.startswith("/"):
            return text
        path = url.path if f"{url.path}/".startswith(f"{self.prefix}/") else self.prefix + url.path
        return url._replace(scheme="", netloc="", path=path).geturl()

    def page(self, html: bytes) -> bytes:
        """Rewrite the URLs in the attributes of an HTML page. All other bytes stay as they are."""
        text = html.decode("latin-1")
        parts, copied, at, growth = [], 0, 0, 0
        while tag := _COMMENT_OR_TAG.search(text, at):
            at = tag.end()
            while tag[1] and (attribute := _ATTRIBUTE.match(text, at)):
                at, value = attribute.end(), attribute.lastindex or 1
                if value > 1 and attribute[1].lower() in _URL_ATTRIBUTES:
                    url = self.url(attribute[value])
                    growth += len(url) - len(attribute[value])
                    if growth > _GROWTH_BYTES_MAX:
                        return html
                    parts += [text[copied : attribute.start(value)], url]
                    copied = attribute.end(value)
                let_others_run()
            if tag[1] and (pattern := _RAW_TEXT.get(tag[1].lower())) and (end := pattern.search(text, at)):
                at = end.end()
            let_others_run()
        return "".join((*parts, text[copied:])).encode("latin-1")
