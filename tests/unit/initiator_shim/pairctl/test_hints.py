"""The order that ``pairctl status`` gives for a suspended pair, whatever is wrong with its halves."""

import re
from itertools import product

from initiator_shim.pairctl.hints import resync_hint
from storage_model.pair.record import PairEpoch, PairRecord, PairRefused
from storage_model.pair.request import PairRequest, next_epoch
from storage_model.pair.states import PairState, PairVerb, Side
from tests.support.pair_in_memory import SERIALS, Pair

P, S = SERIALS["a"], SERIALS["b"]
SOME = ((), (P,), (S,), (P, S))


def accepted(record: PairRecord, side: Side, *, force: bool) -> bool:
    request = PairRequest(PairVerb.RECOVER, P, good_side=side, force=force)
    try:
        next_epoch(record, request, other_serial=S, quorum=False, p_vol_written=True)
    except PairRefused:
        return False
    return True


async def test_the_array_accepts_it_and_it_forces_only_where_nothing_else_is() -> None:
    pair = Pair()
    await pair.start()
    await pair.mirror()
    mirroring = pair.a.replica.record
    for lost, turned_back, equal, source in product(SOME, SOME, (True, False), (Side.P_VOL, Side.S_VOL)):
        epoch = PairEpoch(mirroring.committed.epoch, P, PairState.PAIR if equal else PairState.COPY, source)
        record = PairRecord(epoch, PairState.PSUE, was_in_sync=equal, rolled_back=turned_back, disk_failed=lost)
        free = {side for side in (Side.P_VOL, Side.S_VOL) if accepted(record, side, force=False)}
        for site in (pair.a, pair.b):
            site.replica.set_record(record)
            order = resync_hint(site.control.status())
            named = {{"p": Side.P_VOL, "s": Side.S_VOL}[side] for side in re.findall("--good ([ps])", order)}
            assert ("--force" in order) is not bool(free), (record, order)
            assert named == free or (not free and all(accepted(record, side, force=True) for side in named))
    for site in (pair.a, pair.b):
        site.replica.set_record(mirroring)
    await pair.stop()
