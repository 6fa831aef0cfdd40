"""Parsing of ``[remote_copy]``: the addresses of the replication link and the locations of its credentials."""

import re
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct

from storage_model.errors import UserError
from storage_model.options.address import Address
from target.configuration.table import ConfigTable, parse_address
from target.configuration.volumes import check_name

SERIAL_PATTERN = re.compile(r"[0-9]{5,12}")
_TLS_KEYS = ("certificate_file", "private_key_file", "ca_file")


@dataclass(frozen=True, slots=True)
class LinkTlsConfig:
    """The paths of the link's TLS files (PEM). ``where`` is the prefix of their keys in error messages."""

    certificate_file: str
    private_key_file: str
    ca_file: str
    where: str = field(default="", compare=False)


class RemoteCopyConfig(Struct, frozen=True, kw_only=True):
    """The settings of the replication link. The array with the lower serial number connects; the other listens."""

    listen: Address
    peer: Address
    peer_serial: str
    tls: LinkTlsConfig | None = None
    peer_site: str = ""
    """The name of the peer's site, or "" if it has none."""
    second_peer: Address | None = None
    """Another address that the connecting array tries, so that the peer can move without losing contact."""
    waits_for_peer: bool = False
    """Whether an array with a new state directory serves no paired volume until the peer has answered."""

    @property
    def peer_addresses(self) -> tuple[Address, ...]:
        return (self.peer,) if self.second_peer is None else (self.peer, self.second_peer)


def parse_remote_copy(source: str, values: dict[str, Any], serial: str) -> RemoteCopyConfig:
    """Parse ``[remote_copy]`` for the array ``serial``. Raises UserError.

    Paths are relative to the directory of the file ``source``.
    """
    table = ConfigTable(source, "remote_copy", values)
    listen = parse_address(table.take("listen", str, required=True), table.key_location("listen"))
    peer = parse_address(table.take("peer", str, required=True), table.key_location("peer"))
    second_peer = table.take("second_peer", str)
    peer_serial = table.take("peer_serial", str, required=True)
    peer_site = table.take("peer_site", str)
    tls = _parse_tls(table)
    waits_for_peer = table.take("wait_for_peer", bool, False)
    table.reject_unknown_keys()
    if not SERIAL_PATTERN.fullmatch(peer_serial) or peer_serial == serial:
        raise UserError(
            f"{table.key_location('peer_serial')} = {peer_serial!r} must be the peer's serial number"
            " (5 to 12 digits, and different from array.serial)"
        )
    return RemoteCopyConfig(
        listen=listen,
        peer=peer,
        peer_serial=peer_serial,
        tls=tls,
        peer_site="" if peer_site is None else check_name(peer_site, table.key_location("peer_site")),
        second_peer=None if second_peer is None else parse_address(second_peer, table.key_location("second_peer")),
        waits_for_peer=waits_for_peer,
    )


def _parse_tls(table: ConfigTable) -> LinkTlsConfig | None:
    files: dict[str, str | None] = {key: table.take(key, str) for key in _TLS_KEYS}
    paths = [table.resolve_path(file) for file in files.values() if file is not None]
    if not paths:
        return None
    for key, file in files.items():
        if file is None:
            raise UserError(f"{table.key_location(key)} is missing: TLS needs {', '.join(_TLS_KEYS)}")
    certificate, private_key, ca = paths
    return LinkTlsConfig(certificate, private_key, ca, table.key_location(""))
