"""The resync command that ``pairvol status`` suggests for a suspended pair, for each combination of replica faults."""

import re
from itertools import product

from storage_model.pair.record import PairEpoch, PairRecord, PairRefused
from storage_model.pair.request import PairRequest, next_epoch
from storage_model.pair.states import PairState, PairVerb, Side
from target.management.pair_control.hints import resync_hint
from tests.support.two_sites.array import SERIALS
from tests.support.two_sites.pairs import Pair

P = SERIALS["a"]
S = SERIALS["b"]
SOME = ((), (P,), (S,), (P, S))


def accepted(record: PairRecord, side: Side, *, force: bool) -> bool:
    request = PairRequest(PairVerb.RECOVER, P, good_side=side, force=force)
    try:
        next_epoch(record, request, other_serial=S, quorum=False, p_vol_written=True)
    except PairRefused:
        return False
    return True


async def test_suggested_resync_is_accepted_and_uses_incomplete_only_if_required() -> None:
    async with Pair() as pair:
        await pair.mirror()
        original = pair.a.replica.record
        for disk_failed, quarantined, in_sync, source in product(SOME, SOME, (True, False), (Side.P_VOL, Side.S_VOL)):
            epoch = PairEpoch(original.committed.epoch, P, PairState.PAIR if in_sync else PairState.COPY, source)
            record = PairRecord(
                epoch, PairState.PSUE, was_in_sync=in_sync, quarantined=quarantined, disk_failed=disk_failed
            )
            unforced = {side for side in (Side.P_VOL, Side.S_VOL) if accepted(record, side, force=False)}
            for site in (pair.a, pair.b):
                site.replica.set_record(record)
                hint = resync_hint(site.control.status())
                named = {{P: Side.P_VOL, S: Side.S_VOL}[source] for source in re.findall(r"--from (\d+)", hint)}
                assert ("--incomplete" in hint) is not bool(unforced), (record, hint)
                assert named == unforced or (not unforced and all(accepted(record, side, force=True) for side in named))
        for site in (pair.a, pair.b):
            site.replica.set_record(original)
