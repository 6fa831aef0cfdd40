"""Exchange of ALUA target port group states, so that each array can report the ports of both (SPC-4 6.37). [C]"""

import logging
from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_target_port_groups import decode_target_port_groups, encode_target_port_groups
from target.scsi.unit.alua import TargetPortGroups

log = logging.getLogger("pairvol.pair")

_MAX_PAYLOAD_BYTES = 4096
"""Limit on the decoded part of a PORT_GROUPS frame; about five times what an array's groups can need."""


class AluaSync:
    """Sends this array's ALUA target port group states to the peer, and stores the states that the peer sends.

    The local states are sent when the link opens and whenever one changes. The peer's groups are retained after a link
    loss, because their group numbers still belong to the peer.
    """

    def __init__(
        self, local_groups: TargetPortGroups, peer_groups: TargetPortGroups, send: Callable[[Frame], None]
    ) -> None:
        self._local_groups = local_groups
        self._peer_groups = peer_groups
        self._send = send
        local_groups.on_change = self.send_states

    def send_states(self) -> None:
        """Send the local port groups to the peer, if the link is up."""
        self._send(Frame(FrameType.PORT_GROUPS, payload=encode_target_port_groups(self._local_groups.descriptors())))

    def receive(self, frame: Frame) -> None:
        """Store the peer's port groups, and warn if both arrays use the same number. Raises RemoteProtocolError."""
        try:
            groups = decode_target_port_groups(bytes(frame.payload[:_MAX_PAYLOAD_BYTES]))
        except ValueError as error:
            raise RemoteProtocolError(str(error), 0) from None

        before = self._peer_groups.numbers
        self._peer_groups.replace({group.group: group.state for group in groups})
        self._peer_groups.on_change()

        shared = [str(number) for number in self._local_groups.numbers if number in self._peer_groups]
        if shared and self._peer_groups.numbers != before:
            log.warning(
                "both arrays have a portal group %s: hosts with paths to both cannot distinguish their ALUA states;"
                " change portal_groups.tag at one array",
                ", ".join(shared),
            )
