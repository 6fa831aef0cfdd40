"""The names by which messages refer to the two sites.

Each message gets its names where it is written: ``f"{sites.peer} is unreachable"``, or ``sites.of(serial)``.
"""

from dataclasses import dataclass


def name_site(site: str, serial: str) -> str:
    """Return ``site``, the configured name of the site of the array ``serial``, or else ``array SERIAL``."""
    return site or f"array {serial}"


@dataclass(slots=True)
class SiteNames:
    """The serial number and the site name of this array and of its peer. A name is "" if none is configured.

    All parts of an array share one instance, because a reload can rename a site.
    """

    serial: str = ""
    site: str = ""
    peer_serial: str = ""
    peer_site: str = ""

    @property
    def peer(self) -> str:
        """The name of the peer's site, or else ``the peer``."""
        return self.peer_site or "the peer"

    def of(self, serial: str) -> str:
        """Return the name of the site of the array ``serial``, or else ``array SERIAL``."""
        return name_site({self.serial: self.site, self.peer_serial: self.peer_site}.get(serial, ""), serial)

    def update(self, names: SiteNames) -> None:
        """Take over all of ``names``."""
        self.serial = names.serial
        self.site = names.site
        self.peer_serial = names.peer_serial
        self.peer_site = names.peer_site
