"""One iSCSI target node that spans both arrays, because they are configured with the same target name.

Each array then has some of the node's portal groups (RFC 7143 §4.4.1), and learns the others from its peer. Discovery
reports them all, and a registration with ALL_TG_PT applies to them all.
"""

from collections.abc import Callable

from storage_model.options.address import Address, is_wildcard_address, split_address
from storage_model.protocol.hello_frames import Hello, PortalList
from storage_model.protocol.link_frames import Frame
from target.configuration.config import ArrayConfig
from target.configuration.portals import all_portal_groups


class SharedTarget:
    """The exchange of portals with the peer. It keeps ``peer_portals``, the group tag by address, up to date.

    The peer's portals are retained after a link loss, because they still belong to the target.
    """

    def __init__(self, get_config: Callable[[], ArrayConfig], peer_portals: dict[str, int]) -> None:
        self._get_config = get_config
        self._peer_portals = peer_portals
        self._is_shared = False

    @property
    def name(self) -> str:
        """This array's target name."""
        return self._get_config().iqn

    def on_link_up(self, hello: Hello) -> None:
        self._is_shared = hello.target_name == self.name
        if not self._is_shared:
            self._peer_portals.clear()

    def announce(self, send: Callable[[Frame], None]) -> None:
        """Send this array's portals if the peer has its target name. Call this after each change, too."""
        config = self._get_config()
        portals: dict[str, int] = {}
        if not self._is_shared or config.remote_copy is None:
            return
        for group in all_portal_groups(config.portals, config.portal_groups):
            for host, port in map(split_address, group.advertise) if group.advertise else group.portals:
                address = Address(config.remote_copy.listen.host if is_wildcard_address(host) else host, port)
                if port and not is_wildcard_address(address.host):
                    portals[str(address)] = group.tag
        send(PortalList(portals).to_frame())

    def receive(self, frame: Frame) -> None:
        """Store the peer's portals. Raises RemoteProtocolError."""
        portals = PortalList.decode(frame.payload).portals
        self._peer_portals.clear()
        self._peer_portals.update(portals)
