"""One pair-control verb for one or several pairs of a group: checked here, then led here or forwarded. [C]

The array that holds the P-VOLs of the pairs to be changed serialises. While it waits for the other array it holds the
locks of pairs that it leads itself and of no others, and whoever votes waits for nobody: so neither waits for the other
in a circle.
"""

import logging
from asyncio import Task, create_task, gather, shield
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from storage_model.agreement import Values, open_ballots
from storage_model.arbitration import insisted_epoch, is_armed
from storage_model.asked_epochs import SWAPS, asked_epochs, common_leader
from storage_model.errors import RemoteProtocolError
from storage_model.pair import PairEpoch, PairRecord, PairRefused
from storage_model.pair_record import MIRRORED, suspended
from storage_model.pair_request import PairRequest, keeps_ownership, next_epoch
from storage_model.pair_state import TRANSITIONS, PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.ballot_frames import decode_request, encode_request
from storage_model.protocol.copy_frames import Answer, Frame, FrameType, ReadyFlag
from target.link.background_tasks import DECISION_SECONDS, BackgroundTasks, Within
from target.link.copy_link import LinkDown
from target.pairs.messages import leaves_no_doubt, refusal_of, refused_frame
from target.pairs.pair import Pair, check_disk_answers, check_not_busy, check_ready
from target.pairs.votes import Votes
from target.remote_copy.half import PairHalf
from target.remote_copy.halves import HalfGroup

log = logging.getLogger("pairvol.pair")

FORWARD_SECONDS = 0.3
"""How much longer the array waits that only forwards, so that the serialising one gives up first."""


@dataclass(frozen=True, slots=True)
class _Change:
    """A request, and what it is about: ``half`` is the addressed one, ``names`` are all its pairs.

    ``written`` names the pairs whose S-VOL took writes of its own since the split.
    """

    half: PairHalf
    request: PairRequest
    names: Collection[str]
    written: Collection[str] = ()
    still_right: Callable[[], bool] | None = None

    @property
    def addressed(self) -> str:
        return self.half.identity.name


class Requests:
    """For the pairs of one group, by name. ``tell`` says to the other array what is known here by now."""

    def __init__(
        self,
        name: str,
        pairs: Mapping[str, Pair],
        halves: HalfGroup,
        votes: Votes,
        within: Within[int],
        tell: Callable[[], None],
    ) -> None:
        self._name = name
        self._pairs = pairs
        self._halves = halves
        self._votes = votes
        self._within = within
        self._tell = tell
        self.tasks = BackgroundTasks(name)

    # -------------------------------------------------------------------------------------------------- asked here

    async def request(self, addressed: str, request: PairRequest, still_right: Callable[[], bool] | None = None) -> int:
        """Carry it out; the epoch of the addressed pair that it led to. Raises PairRefused, also when it takes too
        long. Of what is led here ``still_right`` is asked last before the vote, when no host writes."""
        half = self._halves[addressed]
        claim = None if request.verb is PairVerb.RELEASE else request.claim
        if claim is not None and _keeps(half, request):
            half.withdrawn.pop(claim, None)
            return half.record.decided.epoch
        change = replace(self._change(half, request), still_right=still_right)
        # What Figure 4 refuses by the own volumes' states needs nobody else's word.
        if half.identity.stretched and request.claim is not None:
            asked: Values = self._values(change)
        else:
            asked = asked_epochs(self._name, self._records(change), addressed, request, _if_allowed)
        if claim is not None:
            half.withdrawn.pop(claim, None)
        if self._goes_alone(change) or self._leader(asked) == half.identity.serial:
            return await self._lead(change)
        task = create_task(self._forwarded(change, list(asked)))
        return await self._wait(task, DECISION_SECONDS + FORWARD_SECONDS, request)

    def _change(self, half: PairHalf, request: PairRequest, written: Collection[str] = ()) -> _Change:
        """Where the group's one quorum volume changes its owner and its side, all the others go with it."""
        quorum = [each for each in self._halves.values() if each.identity.quorum]
        follow = request.claim is not None and request.verb in SWAPS and quorum == [half]
        names = list(self._halves) if request.group or follow else [half.identity.name]
        return _Change(half, request, names, written)

    def _leader(self, names: Collection[str]) -> str:
        identity = next(iter(self._halves.values())).identity
        return common_leader(self._halves.records(names), (identity.serial, identity.peer_serial))

    def _goes_alone(self, change: _Change) -> bool:
        """True where an operator insists: on a takeover, or on the end of the pairs while none is connected."""
        if change.request.verb is PairVerb.TAKEOVER:
            return True
        ends = change.request.verb is PairVerb.DELETE and change.request.force
        return ends and not any(self._halves[name].connected for name in change.names)

    def _records(self, change: _Change) -> dict[str, PairRecord]:
        """Where an operator says who goes on, a pair that waits for its arbiter's word counts as broken."""
        records = self._halves.records(change.names)
        if self._goes_alone(change) and self._halves.parted:
            return {name: suspended(record, 0) if is_armed(record) else record for name, record in records.items()}
        return records

    async def _wait(self, task: Task[int], seconds: float, request: PairRequest) -> int:
        self.tasks.keep(task)
        try:
            return await self._within(task, seconds)
        except (TimeoutError, PairRefused) as error:
            if not self._votes.is_irrevocable(task) and request.verb is not PairVerb.RELEASE:
                task.cancel()  # nothing is voted for yet, so nothing may come of it any more
            if isinstance(error, PairRefused):
                raise
            raise PairRefused(Refusal.NO_VOTE, f"{DECISION_SECONDS:g} s passed") from None

    # ------------------------------------------------------------------------------------------- the other one leads

    async def _forwarded(self, change: _Change, names: Sequence[str]) -> int:
        half, request, halves = change.half, change.request, [self._halves[name] for name in names]
        self._check_connected(names)
        # The S-VOLs' own writes stop first: which side has the good data must not change while the swap is decided.
        async with self._halves.closed(names):
            _check_wanted(half, request)
            if request.verb in SWAPS:
                await self._halves.save_swap_doubt(names)
                # Of this epoch it is said whether the S-VOL was written, and of no later one.
                request = replace(request, expected_epoch=request.expected_epoch or half.record.decided.epoch)
            if half.peer is None:
                raise PairRefused(Refusal.PEER_UNREACHABLE)
            written = [each.identity.name for each in halves if each.role is PairRole.S_VOL and each.written]
            frame = Frame(FrameType.REQUEST, half.peer.ldev, payload=encode_request(request, written))
            asking = create_task(_answer_to(frame, halves, lambda: self._halves.save_no_swap_doubt(names)))
            self.tasks.keep(asking)
            reply = await shield(asking)
        if reply.flags != Answer.DONE:
            raise refusal_of(reply)
        return reply.epoch

    async def receive(self, addressed: str, frame: Frame) -> Frame:
        """Answer a REQUEST of the other array. Raises RemoteProtocolError."""
        request, written = decode_request(frame.payload)
        half = self._halves[addressed]
        if request.serial != half.identity.peer_serial or request.verb is PairVerb.TAKEOVER:
            raise RemoteProtocolError(f"a request of array {request.serial} to {request.verb.value}", 0)
        change = self._change(half, request, written)
        try:
            return Frame(FrameType.ANSWER, epoch=await self._lead(change))
        except PairRefused as error:
            return refused_frame(error, vote_is_free=all(self._halves[name].vote_is_free for name in change.names))

    # -------------------------------------------------------------------------------------------------- led here

    async def _lead(self, change: _Change) -> int:
        half, request = change.half, change.request
        try:
            return await self._wait(create_task(self._led(change)), DECISION_SECONDS, request)
        except PairRefused as error:
            if half.in_doubt and _keeps(half, request):
                return half.record.decided.epoch
            log.info("%s of pair %s is refused: %s", request.verb.value, change.addressed, error)
            raise

    async def _led(self, change: _Change) -> int:
        half, request = change.half, change.request
        if self._goes_alone(change):
            self._halves.empty()
            async with self._halves.changing(change.names):
                return await self._decide_alone(change)
        led = [name for name in change.names if self._halves[name].leads]
        # What is in doubt is settled first, for all that it was voted for.
        led += [name for ballot in self._open_ballots(led) for name in ballot if name not in led]
        async with self._halves.locked(led):
            if not half.leads:
                raise PairRefused(Refusal.BUSY)  # the P-VOL moved while the request waited
            _check_wanted(half, request)
            if half.in_doubt and _keeps(half, request):
                return half.record.decided.epoch
            writes = any(self._halves[name].gate.inside for name in led)
            if writes and not any(self._halves[name].in_doubt for name in led):
                self._values(change)  # what is refused now need not wait for them
            async with self._halves.closed(led):
                return await self._decide(change, led)

    async def _decide(self, change: _Change, led: Collection[str]) -> int:
        await self._settle(led)
        values = self._values(change)
        if not all(name in led and self._halves[name].leads for name in values):
            self._leader(values)
            raise PairRefused(Refusal.BUSY)
        self._check_not_reserved(change, values)
        if not all(self._halves[name].connected for name in values):
            if change.half.stands_alone:
                alone = {name: _with_word(self._halves[name], value) for name, value in values.items()}
                with self._votes.irrevocable():
                    await self._votes.enter(alone, {})
            else:
                await self._keep_ownership(change, values)
            return change.half.record.decided.epoch
        await self._check_halves(values)
        await self._votes.decide(values, lambda: self._check_now(change, values))
        return values[change.addressed].epoch

    def _values(self, change: _Change) -> dict[str, PairEpoch]:
        def value(name: str, record: PairRecord, asked: PairRequest) -> PairEpoch:
            half = self._halves[name]
            identity = half.identity
            return next_epoch(
                record,
                replace(_with_fence(half, asked), s_vol_written=name in change.written),
                other_serial=identity.peer_serial if asked.serial == identity.serial else identity.serial,
                quorum=identity.quorum,
                p_vol_written=half.written,
                media=half.media,
                stretched=identity.stretched,
                alone=half.stands_alone,
            )

        return asked_epochs(self._name, self._records(change), change.addressed, change.request, value)

    async def _settle(self, led: Collection[str]) -> None:
        """No vote is out when the pairs move: neither for an epoch nor for an entry of their reservations.

        What an epoch led to may not have been carried out here, as a medium failed.
        """
        for ballot in self._open_ballots(led):
            if not all(name in led and self._halves[name].connected for name in ballot):
                raise PairRefused(Refusal.IN_DOUBT)
            await self._votes.ask_again(ballot)
        for name in led:
            if self._halves[name].connected:
                await self._pairs[name].settle_reservations()

    def _open_ballots(self, names: Collection[str]) -> list[dict[str, PairEpoch]]:
        """Those that some of these pairs are on."""
        if not any(self._halves[name].in_doubt for name in names):
            return []
        ballots = open_ballots(self._halves.records(self._halves))
        return [ballot for ballot in ballots if not ballot.keys().isdisjoint(names)]

    async def _keep_ownership(self, change: _Change, values: Values) -> None:
        """Without the link the present owner keeps it: nobody can have won without this array's vote, and nobody will,
        since the vote of the next epoch is the owner's from here on. It is decided when the link is back. Raises
        PairRefused for everybody else.
        """
        decided, request = change.half.record.decided, change.request
        if not decided.owned_by(request.serial, request.claim) or values[change.addressed].owner != decided.owner:
            self._check_connected(values)
        with self._votes.irrevocable():
            await self._votes.vote(values)

    async def _decide_alone(self, change: _Change) -> int:
        """The operator's word counts as the other array's vote, as long as that cannot be had."""
        verb = change.request.verb
        if not self._goes_alone(change):
            raise PairRefused(Refusal.BUSY, "the other array is back")
        if verb is PairVerb.TAKEOVER:
            for name in change.names:
                self._pairs[name].meeting.check_unreachable()
        values = {
            name: insisted_epoch(self._halves[name].record, value, self._halves[name].number_alone)
            for name, value in self._values(change).items()
        }
        self._check_not_reserved(change, values)
        for name in values if verb is PairVerb.DELETE else ():
            check_disk_answers(self._halves[name])
        log.warning("pair %s: %s by force, without the other array", ", ".join(values), verb.name.lower())
        with self._votes.irrevocable():
            await self._votes.enter(values, {})
            for name in values:
                with suppress(PairRefused):  # it is taken over; who asks for the reservations has this tried again
                    await self._pairs[name].settle_reservations()
        if verb is PairVerb.DELETE:
            self._tell()  # a split brain: the link may be up, but the halves are strangers
        return values[change.addressed].epoch

    # ------------------------------------------------------------------------------- what keeps it from being made

    def _check_now(self, change: _Change, values: Values) -> None:
        """The last moment: after the vote there is no way back."""
        _check_wanted(change.half, change.request)
        if change.still_right is not None and not change.still_right():
            raise PairRefused(Refusal.BUSY, "its reason is gone")
        if change.request.serial != change.half.identity.serial:
            self._check_connected(values)  # it may not count on what was asked for over a connection that is gone
        for name, value in values.items():
            if value.state in MIRRORED:
                check_not_busy(self._halves[name])
            if value.role_of(change.half.identity.serial) is not PairRole.S_VOL:
                check_disk_answers(self._halves[name])

    def _check_connected(self, names: Iterable[str]) -> None:
        for name in names:
            self._pairs[name].meeting.check_connected()

    def _check_not_reserved(self, change: _Change, names: Iterable[str]) -> None:
        """Raises PairRefused for a claim, or the end of the pair, while hosts are registered: a unit is reserved in one
        way at a time, and who owns a pair has it by RESERVE (SPC-2 5.5.1); without a pair anybody may use the volume.

        A claim is of the addressed volume: those that move with it keep their tables.
        """
        request = change.request
        claims = request.claim is not None and request.verb is not PairVerb.RELEASE
        unpairs = request.verb is PairVerb.DELETE and not request.force
        for name in names if unpairs else [change.addressed] if claims else ():
            reservations = self._pairs[name].reservations
            if reservations is not None and reservations.in_use:
                raise PairRefused(Refusal.RESERVED)

    async def _check_halves(self, values: Values) -> None:
        """Raises PairRefused where volumes that are to be paired cannot be."""
        names = [name for name in values if self._halves[name].role is PairRole.SMPL]
        checks = (self._check_both(self._pairs[name], values[name]) for name in names)
        for name, ended in zip(names, await gather(*checks, return_exceptions=True), strict=True):
            if isinstance(ended, PairRefused) and len(values) > 1:
                raise PairRefused(ended.refusal, f"pair {name}, so none of group {self._name}")
            if ended is not None:
                raise ended

    async def _check_both(self, pair: Pair, value: PairEpoch) -> None:
        half, peer = pair.half, pair.half.peer
        if difference := pair.meeting.difference:
            raise PairRefused(Refusal.VOLUMES_DIFFER, difference)
        if peer is None:
            raise PairRefused(Refusal.PEER_UNREACHABLE)
        p_vol_here, both_good = value.p_serial == half.identity.serial, value.state is PairState.PAIR
        check_ready(half, good=p_vol_here or both_good)
        flags = ReadyFlag.GOOD if both_good or not p_vol_here else ReadyFlag.NONE
        try:
            reply = await half.link.request(Frame(FrameType.READY, peer.ldev, flags=flags))
        except LinkDown:
            raise PairRefused(Refusal.PEER_UNREACHABLE) from None
        if reply.flags != Answer.DONE:
            raise refusal_of(reply)


def _keeps(half: PairHalf, request: PairRequest) -> bool:
    return keeps_ownership(half.record, request, half.coming or half.record.accepted)


def _check_wanted(half: PairHalf, request: PairRequest) -> None:
    """Raises PairRefused: what a nexus asked for last counts, not a claim withdrawn since, nor a release that a new
    claim overtook."""
    if request.claim is None or request.serial != half.identity.serial:
        return
    if (request.claim in half.withdrawn) is not (request.verb is PairVerb.RELEASE):
        raise PairRefused(Refusal.BUSY, "its nexus has asked for the contrary since")


def _with_word(half: PairHalf, value: PairEpoch) -> PairEpoch:
    """What follows a takeover is the operator's word, too, as long as the witness has not been told of it."""
    decided = half.record.decided
    untold = decided.forced and value.outdated and half.witnessed != decided.epoch
    return replace(value, forced=True) if untold else value


def _with_fence(half: PairHalf, request: PairRequest) -> PairRequest:
    """A new pair has the fence level that is asked for, or the one that both arrays are configured with.

    Raises PairRefused where these are two: which array is asked must not make the difference.
    """
    if request.verb is not PairVerb.CREATE or request.fence is not None:
        return request
    own, offer = half.identity.fence, half.peer
    if offer is not None and offer.fence is not own:
        raise PairRefused(Refusal.FENCES_DIFFER, f"{own.name} here, {offer.fence.name} at the other array")
    return replace(request, fence=own)


def _if_allowed(name: str, record: PairRecord, request: PairRequest) -> PairEpoch:
    """The transition table's word alone (Figure 4)."""
    outcome = TRANSITIONS[(record.decided.role_of(request.serial), record.state), request.verb]
    if isinstance(outcome, Refusal):
        raise PairRefused(outcome)
    return record.decided


async def _answer_to(frame: Frame, halves: Sequence[PairHalf], no_doubt: Callable[[], Awaitable[None]]) -> Frame:
    """The other array's answer to a request; raises PairRefused if the link goes down before.

    For a task of its own: what it says of a swap in doubt counts also when nobody waits for it any more.
    """
    for half in halves:
        half.asked += 1
    try:
        reply = await halves[0].link.request(frame)
    except LinkDown as error:
        raise PairRefused(Refusal.NO_VOTE, str(error)) from None
    finally:
        for half in halves:
            half.asked -= 1
    if leaves_no_doubt(reply):
        await no_doubt()
    return reply
