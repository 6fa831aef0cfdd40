"""The replica state that follows from each kind of pair record."""

from dataclasses import replace
from typing import Any

import pytest

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.replica_state import PairIdentity, compute_replica_state
from storage_model.pair.states import FenceLevel, PairState, Side
from storage_model.pair.tiebreak import p_vol_arbiter

PLAIN = PairIdentity("data", "", "volume", "a", "b", 1, is_quorum=False, fence=FenceLevel.NEVER)
ACTIVE_ACTIVE = replace(PLAIN, is_active_active=True)
LEASED = replace(ACTIVE_ACTIVE, uses_leases=True)


def record(state: PairState, *, in_sync: bool = True, **epoch: Any) -> PairRecord:
    """Return a record in which array "a" has the P-VOL; ``epoch`` sets fields of the committed epoch."""
    return PairRecord(PairEpoch(1, "a", state, **epoch), state, was_in_sync=in_sync)


PAIR = record(PairState.PAIR)
PSUE = record(PairState.PSUE)
OPENED = record(PairState.PSUS, s_vol_writable=True)
WITH_WITNESS = record(PairState.PAIR, arbiter="register")
WITHOUT_WITNESS = record(PairState.PAIR, arbiter=p_vol_arbiter("register"))
SWAP = PairEpoch(2, "b", PairState.PAIR)

# name: configuration, record, and "data write read arbiter" at array "a" and at array "b"
CASES = {
    "unpaired": (PLAIN, PairRecord(), "UP_TO_DATE LOCAL LOCAL NONE", "UP_TO_DATE LOCAL LOCAL NONE"),
    "copy": (PLAIN, record(PairState.COPY, in_sync=False),
        "UP_TO_DATE MIRROR LOCAL NONE", "INCONSISTENT BLOCK LOCAL NONE"),
    "copy-from-s-vol": (PLAIN, record(PairState.COPY, in_sync=False, source=Side.S_VOL),
        "INCONSISTENT MIRROR FETCH NONE", "UP_TO_DATE BLOCK LOCAL NONE"),
    "interrupted-copy-from-s-vol": (PLAIN, record(PairState.PSUE, in_sync=False, source=Side.S_VOL),
        "INCONSISTENT LOCAL FETCH NONE", "UNKNOWN BLOCK LOCAL NONE"),
    "pair": (PLAIN, PAIR, "UP_TO_DATE MIRROR LOCAL NONE", "UP_TO_DATE BLOCK CONFIRM NONE"),
    "in-doubt": (PLAIN, replace(PAIR, prepared=SWAP),
        "UP_TO_DATE MIRROR RECHECK NONE", "UP_TO_DATE BLOCK CONFIRM NONE"),
    "split-read-write": (PLAIN, OPENED, "UP_TO_DATE LOCAL LOCAL NONE", "UNKNOWN LOCAL LOCAL NONE"),
    "swap-in-doubt": (PLAIN, replace(OPENED, swap_in_doubt=True),
        "UP_TO_DATE LOCAL LOCAL NONE", "UNKNOWN BLOCK LOCAL NONE"),
    "p-vol-ahead": (PLAIN, replace(PSUE, ahead=("a",)), "UP_TO_DATE LOCAL LOCAL NONE", "STALE BLOCK LOCAL NONE"),
    "taken-over": (PLAIN, replace(record(PairState.PSUE, superseded="b"), ahead=("b",)),
        "UP_TO_DATE LOCAL LOCAL NONE", "STALE BLOCK LOCAL NONE"),
    "disk-failed": (PLAIN, replace(PSUE, disk_failed=("a",)), "FAILED LOCAL RECHECK NONE", "UNKNOWN BLOCK LOCAL NONE"),
    "rolled-back": (PLAIN, replace(PSUE, disk_failed=("b",), quarantined=("b",)),
        "UP_TO_DATE LOCAL LOCAL NONE", "QUARANTINED BLOCK RECHECK NONE"),
    "active-active-copy": (ACTIVE_ACTIVE, record(PairState.COPY, in_sync=False),
        "UP_TO_DATE MIRROR LOCAL NONE", "INCONSISTENT FORWARD FORWARD NONE"),
    "active-active-witness": (ACTIVE_ACTIVE, WITH_WITNESS,
        "UP_TO_DATE MIRROR CONFIRM WITNESS", "UP_TO_DATE FORWARD CONFIRM WITNESS"),
    "active-active-witness-lost": (ACTIVE_ACTIVE, WITHOUT_WITNESS,
        "UP_TO_DATE MIRROR LEASE P_VOL", "UP_TO_DATE FORWARD CONFIRM P_VOL"),
    "active-active-swap-in-doubt": (ACTIVE_ACTIVE, replace(WITHOUT_WITNESS, prepared=SWAP),
        "UP_TO_DATE MIRROR CONFIRM P_VOL", "UP_TO_DATE FORWARD CONFIRM P_VOL"),
    "active-active-fenced": (ACTIVE_ACTIVE, replace(PSUE, ahead=("b",)),
        "STALE BLOCK LOCAL NONE", "UNKNOWN FORWARD FORWARD NONE"),
    "leased": (LEASED, WITH_WITNESS, "UP_TO_DATE MIRROR LEASE WITNESS", "UP_TO_DATE FORWARD LEASE WITNESS"),
    "leased-in-doubt": (LEASED, replace(WITH_WITNESS, prepared=SWAP),
        "UP_TO_DATE MIRROR CONFIRM WITNESS", "UP_TO_DATE FORWARD CONFIRM WITNESS"),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
def test_record_determines_state_at_both_arrays(name: str) -> None:
    identity, stored, *expected = CASES[name]
    states = [
        compute_replica_state(stored, each) for each in (identity, replace(identity, serial="b", peer_serial="a"))
    ]
    assert [f"{each.data.name} {each.write.name} {each.read.name} {each.arbiter.name}" for each in states] == expected
    assert [each.is_leader for each in states] == [True, False]


def test_lost_writes_disable_lease_reads() -> None:
    assert compute_replica_state(WITH_WITNESS, LEASED, has_lost_writes=True).read.name == "CONFIRM"


def test_disk_fault_in_group_disables_fast_path_reads() -> None:
    assert compute_replica_state(PSUE, ACTIVE_ACTIVE, has_group_disk_fault=True).read.name == "RECHECK"


def test_p_vol_wins_by_default_only_without_witness_register() -> None:
    assert compute_replica_state(WITHOUT_WITNESS, ACTIVE_ACTIVE).wins_by_default
    assert not compute_replica_state(WITH_WITNESS, ACTIVE_ACTIVE).wins_by_default
