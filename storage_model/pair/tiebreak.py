"""Who goes on when the arrays of a stretched pair cannot reach each other: agreed on before. Pure.

While a stretched pair mirrors, its epoch names an *arbiter*. That is a register at the witness, which takes one name
and keeps it: the array that asks first goes on, the other one stops for good. Or it is the P-VOL's array, where both
had lost the witness before. Neither array may go on by its own view of the witness.

A register has a name of its own and serves one parting: once the halves have met again and are equal they agree on the
next one. So nothing that is late, repeated or forgotten at the witness can decide about anything later.

An operator may put an array in the place of the one that goes on, or may. That is written behind the register, too.
"""

from dataclasses import replace

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.request import PairRequest, make_takeover_epoch
from storage_model.pair.states import PairState, PairVerb

_P_VOL_PREFIX = "p-vol:"


def p_vol_arbiter(register: str) -> str:
    """The P-VOL's array as the arbiter; the register takes an operator's word alone. Any other arbiter is the name of
    a register."""
    return _P_VOL_PREFIX + register


def is_p_vol_arbiter(arbiter: str) -> bool:
    """True of :func:`p_vol_arbiter`."""
    return arbiter.startswith(_P_VOL_PREFIX)


def possible_arbiters(record: PairRecord) -> dict[str, PairEpoch]:
    """Those that the other array may rely on: of the epoch that is decided here, and of an open vote.

    The other array may have decided that, or not. An array that goes on alone remembers both.
    """
    values = (record.committed, record.prepared)
    return {arbiter: value for value in values if value is not None for arbiter in value.arbiter.split()}


def is_failover_ready(record: PairRecord) -> bool:
    """True while neither array may go on without an arbiter's word."""
    return record.state is PairState.PAIR and bool(possible_arbiters(record))


def registers_to_win(record: PairRecord, serial: str) -> tuple[str, ...] | None:
    """The registers that must have this array's name before it goes on alone; None: it must not."""
    possible = possible_arbiters(record)
    if any(is_p_vol_arbiter(arbiter) and value.p_serial != serial for arbiter, value in possible.items()):
        return None
    return tuple(arbiter for arbiter in possible if not is_p_vol_arbiter(arbiter))


def make_forced_epoch(record: PairRecord, value: PairEpoch, number: int) -> PairEpoch:
    """What an operator has one array decide without the other: of a stretched pair it remembers who might go on."""
    known = " ".join(possible_arbiters(record)) if value.superseded else ""
    return replace(value, epoch=number, is_forced=bool(known), arbiter=known)


def make_standalone_epoch(record: PairRecord, serial: str, other_serial: str, number: int) -> PairEpoch:
    """The value by which the array ``serial`` goes on, and leaves the other one behind.

    It builds on the open vote, if there is one: its owner may have been told GOOD. One that ends the mirror by itself
    is what both go on with. Raises PairRefused where this half is not good.
    """
    if record.prepared is not None and record.prepared.state is not PairState.PAIR:
        return record.prepared
    newest = replace(record, committed=record.prepared or record.committed)
    value = make_takeover_epoch(newest, PairRequest(PairVerb.TAKEOVER, serial), other_serial=other_serial)
    return replace(value, epoch=number, is_forced=False, arbiter=" ".join(possible_arbiters(record)))
