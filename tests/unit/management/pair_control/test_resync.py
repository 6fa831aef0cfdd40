"""``pairvol pair resync --from`` while the automatic resync starts too."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.pair.states import PairState, Refusal, Side
from target.api.commands.pair import PairUsage, ReplicaUsage, ResyncRequest
from target.management.pair_control import commands
from target.management.pair_control.access import Rejection
from target.management.pair_control.display import PairUnit
from tests.support.health import P_VOL


class RacingPairs:
    """A suspended pair that starts a copy from ``source``, if that is a side, just before a command arrives."""

    def __init__(self, source: Side) -> None:
        self.status = replace(P_VOL, state=PairState.PSUE, differing_bytes=1 << 20)
        self._source = source
        self._usage = ReplicaUsage()

    async def find(self, names=()) -> list[PairUnit]:
        return [PairUnit(0, self.status)]

    async def read_status(self, lun: int):
        return self.status

    async def fetch_usage(self, units) -> PairUsage:
        return PairUsage({P_VOL.pair_name: self._usage}, {P_VOL.pair_name: self._usage})

    async def send(self, lun: int, command) -> Rejection:
        if self._source is not Side.NONE:
            self.status = replace(self.status, state=PairState.COPY)
            self._usage = ReplicaUsage(copy_source=self._source)
        return Rejection(Refusal.EPOCH_CHANGED)


@pytest.mark.parametrize("source", Side)
async def test_refusal_is_no_error_only_if_the_requested_copy_has_started(
    source: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def do_nothing(*_) -> tuple[()]:
        return ()

    monkeypatch.setattr(commands, "_summarize", do_nothing)
    operator = commands.Operator("resync", lambda _: None, do_nothing)
    with nullcontext() if source is Side.P_VOL else pytest.raises(UserError, match="since its epoch was read"):
        await commands.resync(RacingPairs(source), operator, ResyncRequest(P_VOL.group_name, source=P_VOL.serial))
