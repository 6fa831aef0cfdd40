"""Site names in messages.

The replication code knows only serial numbers, and writes "array 30096" or "the peer". The log and ``pairctl`` pass
each message through :meth:`SiteNames.apply`, which substitutes the configured names.
"""

import re
from dataclasses import dataclass

PEER_REFUSES = "the peer refuses the link: "
"""The prefix of a message that the peer has written. After it, "the peer" means this array."""
_SERIAL_REFERENCE = re.compile(r"\b(?:(?:the )?peer )?array ([0-9]{5,12})\b")
_PEER_REFERENCE = re.compile(r"\bthe peer(?: array)?\b")


@dataclass(frozen=True, slots=True)
class SiteNames:
    """The serial number and the site name of this array and of its peer. A name is "" if none is configured."""

    serial: str = ""
    site: str = ""
    peer_serial: str = ""
    peer_site: str = ""

    def apply(self, text: str) -> str:
        """Return ``text`` with each reference to a named array replaced by its site's name."""
        if not (self.site or self.peer_site):
            return text
        names = {self.serial: self.site, self.peer_serial: self.peer_site}
        text = _SERIAL_REFERENCE.sub(lambda match: names.get(match[1]) or match[0], text)
        own, prefix, quoted = text.partition(PEER_REFUSES)
        return _replace_peer(own + prefix, self.peer_site) + _replace_peer(quoted, self.site)


def _replace_peer(text: str, name: str) -> str:
    return _PEER_REFERENCE.sub(lambda match: name or match[0], text)
