"""The rules that select the surviving array when a pair with automatic failover is partitioned.

While such a pair is in PAIR, its epoch names an *arbiter* on which both arrays have agreed in advance.
Normally the arbiter is a write-once register at the witness: the first array to store its serial number there
(compare-and-set) takes over, and the other array fences itself. If both arrays had lost the witness before the
partition, the arbiter is the P-VOL's array. An array never takes over merely because of its own view of the witness.

Each register has a unique name and serves one partition. After the resync, the arrays agree on a new register. A late,
repeated or lost operation at the witness therefore cannot affect a later tiebreak.

An operator can override the result with a forced takeover, which is also published at the witness, under keys derived
from the register's name.
"""

from dataclasses import replace

from storage_model.pair.record import PairEpoch, PairRecord, is_handover, shorten_wwid
from storage_model.pair.request import PairRequest, make_takeover_epoch
from storage_model.pair.states import PairState, PairVerb

_P_VOL_PREFIX = "p-vol:"


def p_vol_arbiter(register: str) -> str:
    """Return the value for an epoch's ``arbiter`` field that lets the P-VOL's array win a tiebreak without the witness.

    The value is ``register``, a unique name, with a prefix. The name only serves to build the witness keys under which
    forced takeovers are recorded. An arbiter without the prefix is the name of a witness register.
    """
    return _P_VOL_PREFIX + register


def is_p_vol_arbiter(arbiter: str) -> bool:
    """Return True if ``arbiter`` means that the P-VOL's array wins a tiebreak, instead of naming a witness register."""
    return arbiter.startswith(_P_VOL_PREFIX)


def possible_arbiters(record: PairRecord) -> dict[str, PairEpoch]:
    """Return every arbiter that the peer might use in a tiebreak, mapped to the epoch that names it.

    The arbiter of a prepared epoch is included, because the peer may have committed that epoch. A takeover epoch can
    name several arbiters, separated by spaces: all that were possible before the takeover.

    If both epochs name one arbiter, it maps to the prepared epoch. A primary that is the arbiter therefore cannot
    continue alone while a swap is in doubt.
    """
    values = (record.committed, record.prepared)
    return {arbiter: value for value in values if value is not None for arbiter in value.arbiter.split()}


def is_failover_ready(record: PairRecord) -> bool:
    """Return True if the pair is in PAIR and has an arbiter, so that an array needs a tiebreak to become standalone."""
    return record.state is PairState.PAIR and bool(possible_arbiters(record))


def registers_to_win(record: PairRecord, serial: str) -> tuple[str, ...] | None:
    """Return the witness registers in which the array ``serial`` must be the first writer to continue alone.

    An empty result means that it wins without the witness. None means that it must not continue alone, because the
    arrays may have agreed that the peer wins.
    """
    possible = possible_arbiters(record)
    if any(is_p_vol_arbiter(arbiter) and value.p_serial != serial for arbiter, value in possible.items()):
        return None
    return tuple(arbiter for arbiter in possible if not is_p_vol_arbiter(arbiter))


def takeover_logs(record: PairRecord) -> tuple[str, ...]:
    """Return the names under which the arrays of a pair record forced operations and unmirrored writes at the witness.

    The peer's record has at least one of these names too, because an epoch that an array commits alone inherits them as
    its ``arbiter``.
    """
    values = (value for value in (record.committed, record.prepared) if value is not None)
    return tuple(dict.fromkeys(name for value in values for name in epoch_logs(value)))


def epoch_logs(value: PairEpoch) -> tuple[str, ...]:
    """Return the takeover logs of one epoch: its arbiters, or else one name that both arrays derive from it.

    The WWID distinguishes the pair from an earlier one with the same name, whose epochs had the same numbers.
    """
    return tuple(value.arbiter.split()) or (p_vol_arbiter(f"epoch-{value.epoch}-{shorten_wwid(value.wwid)}"),)


def make_forced_epoch(record: PairRecord, value: PairEpoch, number: int, serials: tuple[str, str]) -> PairEpoch:
    """Return the epoch ``value``, renumbered to ``number``, for a takeover or delete that is forced without the peer.

    ``serials`` is (this array, peer). If the local volume keeps serving the pair's hosts, the epoch is marked for
    publication at the witness.

    A delete leaves the WWID to the peer if the peer may have won a tiebreak that this array has not decided yet, or may
    have committed a handover that is in doubt here.
    """
    serial, peer_serial = serials
    value = replace(value, epoch=number, is_forced=False, arbiter="")

    if value.state is PairState.SMPL:
        if value.wwid_holder != serial:
            return value
        is_handing_over = record.prepared is not None and is_handover(record.committed, record.prepared)
        if is_handing_over or (is_failover_ready(record) and registers_to_win(record, serial) != ()):
            return replace(value, wwid_holder=peer_serial)

    # Here ``arbiter`` holds the names under which this operation is published at the witness. They come from the
    # previous epochs, because the peer knows and polls only those names.
    return replace(value, is_forced=True, arbiter=" ".join(takeover_logs(record)))


def make_standalone_epoch(record: PairRecord, serial: str, other_serial: str, number: int) -> PairEpoch:
    """Return the epoch (the new pair state) with which the array ``serial`` continues alone after winning a tiebreak.

    The result depends on the pair change that this array has prepared but does not know to be committed:

    - No such change: a takeover epoch, numbered ``number``, that is based on the committed epoch.
    - A change that stays in PAIR: a takeover epoch that is based on that change. The peer may have committed the change
      and acted on it.
    - A change that leaves PAIR: the epoch of that change itself, so that both arrays continue with the same epoch.

    A quorum disk keeps its owner if that host is at this array. Otherwise it is armed, so that hosts can race for it.

    In the first two cases, raises PairRefused if the local replica is not up to date.
    """
    if record.prepared is not None and record.prepared.state is not PairState.PAIR:
        return record.prepared

    newest = replace(record, committed=record.prepared or record.committed)
    is_quorum = newest.committed.should_arm or newest.committed.owner is not None
    request = PairRequest(PairVerb.TAKEOVER, serial)
    value = make_takeover_epoch(newest, request, other_serial=other_serial, is_quorum=is_quorum)

    # A pair that was joining another group and has no arbiter yet stays outside that group, which may continue at the
    # peer.
    value = replace(value, is_joining=newest.committed.is_joining and not newest.committed.arbiter)
    value = replace(value, write_cache=record.write_cache)  # the peer may have missed a prepared change of it
    return replace(value, epoch=number, is_forced=False, arbiter=" ".join(possible_arbiters(record)))
