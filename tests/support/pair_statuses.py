"""Sample pair status for tests of ``pairctl``."""

from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag

LINKED = StatusFlag.QUORUM | StatusFlag.LINK_UP | StatusFlag.CONFIGURED
P_VOL = PairStatus(
    role=PairRole.P_VOL, state=PairState.PSUS, fence=FenceLevel.DATA, flags=LINKED, copy_percent=100, epoch=4,
    ldev=10, peer_ldev=11, differing_bytes=0, size_bytes=1 << 24, serial="30095", peer_serial="30096",
    owner_serial="", owner=None, pair_name="quorum0", group_name="qgrp", volume_name="quorum",
)  # fmt: skip
