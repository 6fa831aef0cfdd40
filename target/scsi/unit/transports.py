"""The requests of the device server to the transports that deliver its commands. [C]"""

from collections.abc import Collection
from typing import Protocol

from storage_model.nexus import ITNexus


class ScsiTransport(Protocol):
    """A transport that delivers commands to the device server and may queue them until their Data-Out arrives."""

    def abort_queued(self, nexuses: Collection[ITNexus], lun: int, *, has_status: bool) -> None:
        """End the undelivered commands from ``nexuses`` for ``lun``, with TASK ABORTED if ``has_status``."""
        ...

    def probe_nexus(self, nexus: ITNexus) -> None:
        """Ping the initiator if the nexus has a session on this transport, and end the session on timeout."""
        ...

    async def ping_nexus(self, nexus: ITNexus) -> bool:
        """Return True if the nexus has a session on this transport, and its initiator replies to a ping."""
        ...

    def is_shim_of(self, shim: ITNexus, host: ITNexus) -> bool:
        """Return True if ``shim`` has a session on this transport, and may arbitrate for ``host``."""
        ...


class Transports:
    """All transports of an array. A nexus has its session on at most one of them."""

    def __init__(self) -> None:
        self._transports: list[ScsiTransport] = []

    def add(self, transport: ScsiTransport) -> None:
        self._transports.append(transport)

    def abort_queued(self, nexuses: Collection[ITNexus], lun: int, *, has_status: bool) -> None:
        """Abort the commands from ``nexuses`` for ``lun`` that still wait in a transport for data or buffer space."""
        for transport in self._transports:
            transport.abort_queued(nexuses, lun, has_status=has_status)

    def probe_nexus(self, nexus: ITNexus) -> None:
        """Ping the initiator of the nexus. Without a timely reply, its session and SCSI-2 reservations end."""
        for transport in self._transports:
            transport.probe_nexus(nexus)

    async def ping_nexus(self, nexus: ITNexus) -> bool:
        """Return True if the initiator of the nexus replies to a ping. Its session continues in any case."""
        for transport in self._transports:
            if await transport.ping_nexus(nexus):
                return True
        return False

    def is_shim_of(self, shim: ITNexus, host: ITNexus) -> bool:
        """Return True if ``shim`` is the session of a shim that may arbitrate for ``host``."""
        return any(transport.is_shim_of(shim, host) for transport in self._transports)
