"""Counters of the early flushes of the S-VOL, which show that runs reach each of their paths."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from storage_model.protocol.link_frames import FlushFlag, Frame, FrameType
from target.replication.data_path.early_flush import EarlyFlush
from target.replication.data_path.s_vol import SecondaryVolume
from tests.campaigns.simulation.sites import SimulatedSites


@contextmanager
def counting_early_replies(sites: SimulatedSites) -> Iterator[None]:
    """Count the early replies that complete a host's flush, and the early flushes that wait or are cancelled."""
    outcomes = sites.journal.outcomes
    on_flushed = EarlyFlush.on_flushed
    receive = SecondaryVolume.receive

    def count_reply(self: EarlyFlush, reply: Frame, *, is_early: bool) -> None:
        if is_early:
            outcomes["early reply used"] += 1
            outcomes["early reply used with snapshots"] += sites.features.has_snapshots
        on_flushed(self, reply, is_early=is_early)

    async def count_frame(self: SecondaryVolume, frame: Frame) -> Frame:
        if frame.type is FrameType.FLUSH and frame.flags & FlushFlag.CANCEL:
            outcomes["early reply cancelled"] += 1
        elif frame.type is FrameType.FLUSH and frame.flags & FlushFlag.EARLY and self._pending_writes:
            outcomes["early reply behind a slow write"] += 1
        return await receive(self, frame)

    with patch.object(EarlyFlush, "on_flushed", count_reply), patch.object(SecondaryVolume, "receive", count_frame):
        yield
