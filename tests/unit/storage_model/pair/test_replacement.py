"""The epoch that replaces a peer gives the empty replica no rights, and the survivor's hosts no new ones."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner, PairEpoch, PairRecord, PairRefused, commit_epoch
from storage_model.pair.replacement import can_rebuild_peer, with_empty_peer
from storage_model.pair.request import PairRequest, next_epoch
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Refusal, Side

A = "1"
B = "2"
OWNER = Owner(A, ITNexus("iqn.2026-11.org.example:node", bytes(6)))
EPOCH = PairEpoch(5, A, PairState.COPY, fence=FenceLevel.DATA, owner=OWNER, wwid="wwid")
P_VOL = PairRecord(EPOCH, PairState.PSUE, was_in_sync=True)
SURVIVORS = {
    "P-VOL": (P_VOL, True),
    "split in doubt": (replace(P_VOL, prepared=replace(EPOCH, epoch=6, state=PairState.PSUS)), True),
    "swap in doubt": (replace(P_VOL, prepared=replace(EPOCH, epoch=6, p_serial=B)), False),
    "tiebreak undecided": (replace(P_VOL, committed=replace(EPOCH, arbiter="r"), state=PairState.PAIR), False),
    "S-VOL": (replace(P_VOL, committed=replace(EPOCH, p_serial=B)), False),
    "superseded": (replace(P_VOL, committed=replace(EPOCH, p_serial=B, superseded=A)), False),
    "copy target": (replace(P_VOL, committed=replace(EPOCH, source=Side.S_VOL), was_in_sync=False), False),
}


@pytest.mark.parametrize("name", SURVIVORS)
def test_replacement_cannot_become_the_source_even_by_force(name: str) -> None:
    before, is_automatic = SURVIVORS[name]
    after = with_empty_peer(before, (A, B), rebuild=True)
    value = after.committed
    assert value.epoch > (before.prepared or before.committed).epoch and after.prepared is None
    assert (value.p_serial, value.wwid, value.owner) == (before.committed.p_serial, "wwid", OWNER)
    assert value.effective_fence is FenceLevel.DATA and can_rebuild_peer(after, A) is is_automatic

    adopted = commit_epoch(PairRecord(), PairEpoch.decode(value.encode()))
    assert adopted.quarantined == (B,)
    empty_side = Side.P_VOL if value.p_serial == B else Side.S_VOL
    for verb, side in ((PairVerb.RECOVER, empty_side), (PairVerb.TAKEOVER, Side.NONE)):
        request = PairRequest(verb, B, good_side=side, force=True)
        with pytest.raises(PairRefused) as refused:
            next_epoch(adopted, request, other_serial=A, quorum=True, p_vol_written=False)
        assert refused.value.refusal is Refusal.RECORD_LOST


def test_split_pair_stays_split_and_an_armed_quorum_disk_is_armed_again() -> None:
    armed = PairRecord(replace(EPOCH, state=PairState.PSUS, owner=None), PairState.PSUS, was_in_sync=True)
    after = with_empty_peer(armed, (A, B), rebuild=False)
    assert after.state is PairState.PSUS
    rebuild = PairRequest(PairVerb.RECOVER, A, good_side=Side.P_VOL)
    assert next_epoch(after, rebuild, other_serial=B, quorum=True, p_vol_written=True).should_arm


def test_replacement_clears_the_rollback_condition_of_an_earlier_forced_resync() -> None:
    forced = replace(P_VOL, committed=replace(EPOCH, is_forced=True, rejects_rollback=True))
    assert "rejects_rollback" not in with_empty_peer(forced, (A, B), rebuild=True).committed.encode()
