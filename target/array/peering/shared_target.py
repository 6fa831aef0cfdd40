"""One iSCSI target node that spans both arrays, because they have the same target name. [IO]

Each array then has some of the node's portal groups (RFC 7143 §4.4.1), and learns the others from its peer. Discovery
reports them all, and a registration with ALL_TG_PT applies to them all.
"""

from collections.abc import Callable, Mapping
from functools import partial

from storage_model.protocol.hello_frames import Hello, PortalList
from storage_model.protocol.link_frames import Frame
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from target.array.peering.peer_fact import PeerFact
from target.state.metadata_store import MetadataStore


class SharedTarget:
    """The exchange of the portals of the target ``name``. It maintains ``peer_portals``, the group tag by address.

    The peer's portals are stored, and outlast a link loss and a restart. A host that discovers during an outage would
    otherwise delete its records of them, and have no failover once the peer is back.
    """

    def __init__(self, name: str, peer_serial: str, store: MetadataStore, peer_portals: dict[str, int]) -> None:
        self.name = name
        self.is_shared = False
        self._own_portals: PortalList | None = None  # until the array listens, the peer keeps the previous ones
        self._peer_portals = peer_portals

        stored = store.load_peer_portals(peer_serial, name)
        self._fact = PeerFact(stored, partial(store.save_peer_portals, peer_serial, name))
        self._set_peer_portals(stored)

    def on_link_up(self, hello: Hello, send: Callable[[Frame], None]) -> None:
        self.is_shared = hello.target_name == self.name
        if not self.is_shared:
            self._set_peer_portals({})
        elif self._own_portals is not None:
            send(self._own_portals.to_frame())

    def announce(self, portals: Mapping[str, int], send: Callable[[Frame], None]) -> None:
        """Send this array's ``portals`` to a peer with its target name, now and after each reconnection."""
        # An array without pairs may have higher tags, which the frame cannot carry.
        self._own_portals = PortalList({key: tag for key, tag in portals.items() if tag < SECOND_ARRAY_PORT_OFFSET})
        if self.is_shared:
            send(self._own_portals.to_frame())

    def receive(self, frame: Frame) -> None:
        """Store the peer's portals. Raises RemoteProtocolError."""
        self._set_peer_portals(PortalList.decode(frame.payload).portals)

    def _set_peer_portals(self, portals: dict[str, int]) -> None:
        self._peer_portals.clear()
        self._peer_portals.update(portals)
        self._fact.on_announced(portals)

    async def stop(self) -> None:
        await self._fact.stop()
