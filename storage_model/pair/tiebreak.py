"""The rules that select the surviving array when a stretched pair is partitioned.

While a stretched pair is in PAIR, its epoch names an *arbiter* on which both arrays have agreed in advance. Normally
the arbiter is a write-once register at the witness: the first array to store its serial number there (compare-and-set)
takes over, and the other array fences itself. If both arrays had lost the witness before the partition, the arbiter is
the P-VOL's array. An array never takes over merely because of its own view of the witness.

Each register has a unique name and serves one partition. After the resync, the arrays agree on a new register. A late,
repeated or lost operation at the witness therefore cannot affect a later tiebreak.

An operator can override the result with a forced takeover, which is also published at the witness, under keys derived
from the register's name.
"""

from dataclasses import replace

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.request import PairRequest, make_takeover_epoch
from storage_model.pair.states import PairState, PairVerb

_P_VOL_PREFIX = "p-vol:"


def p_vol_arbiter(register: str) -> str:
    """Return the arbiter string that makes the P-VOL's array win.

    ``register`` is then used only to publish forced takeovers. Any other arbiter string is the name of a register.
    """
    return _P_VOL_PREFIX + register


def is_p_vol_arbiter(arbiter: str) -> bool:
    """Return True if ``arbiter`` was made by :func:`p_vol_arbiter`."""
    return arbiter.startswith(_P_VOL_PREFIX)


def possible_arbiters(record: PairRecord) -> dict[str, PairEpoch]:
    """Return the arbiters that the peer may be using, each with the committed or prepared epoch that names it.

    The prepared epoch counts because the peer may have committed it. A takeover epoch lists all arbiters that were
    possible before it, separated by spaces.
    """
    values = (record.committed, record.prepared)
    return {arbiter: value for value in values if value is not None for arbiter in value.arbiter.split()}


def is_failover_ready(record: PairRecord) -> bool:
    """Return True if the pair is in PAIR and has an arbiter, so that an array needs a tiebreak to become standalone."""
    return record.state is PairState.PAIR and bool(possible_arbiters(record))


def registers_to_win(record: PairRecord, serial: str) -> tuple[str, ...] | None:
    """Return the witness registers that the array ``serial`` must win to become standalone.

    None means that it must not become standalone, because the peer may be the arbiter.
    """
    possible = possible_arbiters(record)
    if any(is_p_vol_arbiter(arbiter) and value.p_serial != serial for arbiter, value in possible.items()):
        return None
    return tuple(arbiter for arbiter in possible if not is_p_vol_arbiter(arbiter))


def make_forced_epoch(record: PairRecord, value: PairEpoch, number: int) -> PairEpoch:
    """Return ``value`` as epoch ``number``, for an operator to force at one array without the peer.

    The takeover of a stretched pair keeps the possible arbiters, so that it can be published at the witness.
    """
    known = " ".join(possible_arbiters(record)) if value.superseded else ""
    return replace(value, epoch=number, is_forced=bool(known), arbiter=known)


def make_standalone_epoch(record: PairRecord, serial: str, other_serial: str, number: int) -> PairEpoch:
    """Return the epoch with which the array ``serial`` takes over after winning the tiebreak.

    The result builds on the prepared epoch, if there is one, because the owner that it names may have received GOOD. A
    prepared epoch that leaves PAIR is returned unchanged, so both arrays continue with it. Raises PairRefused if the
    local replica is not up to date.
    """
    if record.prepared is not None and record.prepared.state is not PairState.PAIR:
        return record.prepared
    newest = replace(record, committed=record.prepared or record.committed)
    value = make_takeover_epoch(newest, PairRequest(PairVerb.TAKEOVER, serial), other_serial=other_serial)
    return replace(value, epoch=number, is_forced=False, arbiter=" ".join(possible_arbiters(record)))
