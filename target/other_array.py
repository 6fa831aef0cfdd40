"""The array at the other end of the remote-copy link, and the pairs that both have. [IO]"""

import asyncio
import logging
import time
import uuid
from collections.abc import Collection, Iterator, Mapping

from storage_model.pair_state import PairRole
from storage_model.protocol.copy_frames import Answer, BeatFlag, Frame, FrameType
from storage_model.protocol.hello_frames import Hello, PairOffer, decode_pairs
from target.configuration.link_security import LinkSecurity
from target.configuration.remote_copy import RemoteCopyConfig
from target.link.beats import BEAT_SECONDS, Beats
from target.link.state_exchange import StateExchange
from target.link.transport import LinkTransport
from target.pairs.group import PairGroup
from target.pairs.pair_control import PairControl
from target.pairs.port_groups import PortGroupExchange
from target.pairs.state_watch import StateWatch
from target.remote_copy.half import PairHalf
from target.runtime.machine_identity import boot_identity
from target.scsi.asymmetric_access import TargetPortGroups
from target.state.metadata_store import MetadataStore
from target.witness.registers import KeyValueStore, NoWitness, WitnessRegisters

log = logging.getLogger("pairvol.array")


class OtherArray:
    """``controls`` has this array's half of each pair, by the pair's name; ``ports`` are its own target port groups,
    and ``other_ports`` what is known of the other array's."""

    def __init__(
        self,
        serial: str,
        config: RemoteCopyConfig,
        store: MetadataStore,
        security: LinkSecurity,
        ports: TargetPortGroups,
        other_ports: TargetPortGroups,
        witness: KeyValueStore | None = None,
    ) -> None:
        self.controls: dict[str, PairControl] = {}
        self._by_ldev: dict[int, PairControl] = {}
        self._config = config
        self._store = store
        self._identity = store.load_peer(config.peer_serial)
        self._offers: Mapping[str, PairOffer] | None = None
        """What it has; None while the link is down, or the pairs have yet to hear that it is up."""
        self._meeting: asyncio.Task[None] | None = None
        self.link = LinkTransport(
            Hello(serial, config.peer_serial, (), identity=store.identity),
            self._link_opened,
            self._link_lost,
            self._received,
            self._known_identity,
            write_now=self._write_now,
            late=self._late,
            is_stretched=lambda ldev: ldev in self._by_ldev and self._by_ldev[ldev].half.identity.stretched,
            state_counts=lambda: self._counts.counts,
            pairs=lambda: tuple(map(_offer, self.controls.values())),
            key=security.key,
            tls=security.tls,
        )
        self._counts = StateExchange(store, (serial, config.peer_serial), self.link, asyncio.sleep)
        self._ports = PortGroupExchange(ports, other_ports, self.link.send)
        self._witness = WitnessRegisters(
            witness or NoWitness(),
            store,
            (serial, config.peer_serial),
            lambda: uuid.uuid4().hex,
            asyncio.sleep,
            self._together,
        )
        self._beats = Beats(time.monotonic)
        self._watching: tuple[asyncio.Task[None], ...] = ()
        self._state_watch = StateWatch(self._counts, self.link, self.controls)

    @property
    def halves(self) -> list[PairHalf]:
        return [control.half for control in self.controls.values()]

    @property
    def groups(self) -> list[PairGroup]:
        return list({id(control.group): control.group for control in self.controls.values()}.values())

    def troubles(self) -> Iterator[str]:
        """What keeps the halves here from theirs, or from their witness, in sentences for an operator."""
        peer = self._config.peer_serial
        if not self.link.up:
            yield f"no link to array {peer}: {self.link.why_down or 'it has not connected yet'}"
        elif self._offers is not None and (missing := self.controls.keys() - self._offers.keys()):
            spare = ", ".join(sorted(self._offers.keys() - self.controls.keys()))
            instead = f", but {spare}: a pair has the same name at both arrays" if spare else ""
            yield f"array {peer} has no pair {', '.join(sorted(missing))}{instead}"
        yield from (f"{', '.join(group.halves)}: {group.trouble}" for group in self.groups if group.trouble)
        if self._witness.trouble:
            yield self._witness.trouble
        elif self._witness.here and not self._witness.there and self.link.up:
            yield f"array {peer} cannot use the witness: pairctl status says there why"

    def group(self, name: str) -> PairGroup | None:
        """The one that has the pairs of this consistency group, if there are any yet; None for a pair alone, ""."""
        return next((control.group for control in self.controls.values() if name and control.group.name == name), None)

    def add(self, control: PairControl) -> None:
        """It is not offered before :meth:`offer`."""
        self.controls[control.half.identity.name] = self._by_ldev[control.half.identity.ldev] = control

    def remove(self, name: str) -> PairControl:
        """Without a word to the other array; see :meth:`offer`."""
        control = self.controls.pop(name)
        del self._by_ldev[control.half.identity.ldev]
        return control

    def offer(self, changed: Collection[str]) -> None:
        """These pairs have come, gone or changed here: the other array hears so, and those that are there meet anew."""
        self.link.offer_anew(changed)
        if self._offers is not None:
            for group in self._groups_of(changed):
                group.link_opened(self._offers)

    def _groups_of(self, pairs: Collection[str]) -> list[PairGroup]:
        return [group for group in self.groups if not group.halves.keys().isdisjoint(pairs)]

    async def stretch(self) -> None:
        """To be called when the groups that are new have all their pairs, and before these start.

        What an array had in its page cache when it lost its power the other one still has.
        """
        lost_power = False
        for group in self.groups:
            if group.halves.arbiters is None and any(half.identity.stretched for half in group.halves.values()):
                group.stretch(self._witness, self._beats, asyncio.sleep, lambda: self._state_watch.away)
                if not self._watching:
                    self._watching = asyncio.create_task(self._witness.watch()), asyncio.create_task(self._beat())
                    lost_power = self._store.begin_running(boot_identity())
                if lost_power:
                    await group.halves.step_back(self._config.peer_serial)

    async def _together(self) -> bool:
        """See ``WitnessRegisters``."""
        return self._offers is not None and all([await half.still_counts() for half in self.halves if half.armed])

    async def _beat(self) -> None:
        while True:
            self._tell_of_witness()
            for half in self.halves:
                half.medium.beat()
            self._state_watch.beat()
            await asyncio.sleep(BEAT_SECONDS)

    def _tell_of_witness(self, last: BeatFlag = BeatFlag.NONE) -> None:
        # Else the other array may not know the frame, or is promised what it cannot hear.
        if self._watching and self.link.up:
            beat, witness = self._beats.next(), self._witness
            flags = last | (BeatFlag.WITNESS if witness.here else BeatFlag.NONE)
            self.link.send(Frame(FrameType.WITNESS, 0, 0, beat, self._beats.heard, witness.mark, flags))

    async def start(self) -> None:
        """Listen, or dial; raises UserError."""
        await self.link.start(self._config.listen, self._config.peer)

    async def stop(self) -> None:
        """First what still needs the link, then the link, then what the pairs have under way."""
        await self._counts.stop()
        for task in self._watching:
            task.cancel()
        await asyncio.gather(*(group.leave() for group in self.groups), return_exceptions=True)
        if not any(half.leases for half in self.halves):
            self._tell_of_witness(BeatFlag.LAST)
        await self.link.stop()
        for group in self.groups:
            await group.stop()
        for control in self.controls.values():
            await control.stop()
        if self._meeting is not None:
            await asyncio.gather(self._meeting, return_exceptions=True)

    def _known_identity(self) -> str | None:
        """What the other array must have: that of the one which the pairs here were made with."""
        paired = any(half.role is not PairRole.SMPL or half.in_doubt for half in self.halves)
        return self._identity if paired else None

    def _link_opened(self, hello: Hello) -> None:
        if hello.identity != self._identity:
            self._meeting = asyncio.create_task(self._meet_another(hello))
        elif turned_back := self._counts.turned_back(hello):
            self._meeting = asyncio.create_task(self._meet_turned_back(hello, turned_back))
        else:
            self._meet(hello)

    async def _meet_another(self, hello: Hello) -> None:
        """Durable first: after a vote and a crash, another one by this serial number would pass for this one."""
        await self._store.save_peer(hello.serial, hello.identity)
        self._counts.forget_peer()
        self._identity, self._meeting = hello.identity, None
        self._meet(hello)

    async def _meet_turned_back(self, hello: Hello, serials: frozenset[str]) -> None:
        """Durable first: at the next meeting the counts look right again."""
        halves = [half for half in self.halves if half.role is not PairRole.SMPL]
        if halves:
            log.error(
                "array %s came back with an earlier state (from a backup, or a snapshot of its machine): its halves of"
                " %s serve nobody, and every region of them counts as different, until an operator names the good side"
                " (pairctl status says how)",
                " and array ".join(sorted(serials)),
                ", ".join(half.identity.name for half in halves),
            )
        for half in halves:
            await half.save_turned_back(serials)
        self._meeting = None
        self._meet(hello)

    def _meet(self, hello: Hello) -> None:
        self._offers = {offer.name: offer for offer in hello.pairs}
        for group in self.groups:
            group.link_opened(self._offers)
        self._ports.tell()
        self._tell_of_witness()
        self._counts.link_opened(hello)

    async def _meet_anew(self, changed: Collection[str]) -> None:
        """The other array has changed these pairs: to their groups the link was down, and is up."""
        groups = self._groups_of(changed)
        controls = [control for control in self.controls.values() if control.group in groups]
        await asyncio.gather(*(control.link_lost("the other array has changed it") for control in controls))
        self._meeting = None
        if self._offers is not None:
            for group in groups:
                group.link_opened(self._offers)

    async def _link_lost(self, reason: str) -> None:
        if self._meeting is not None:  # the pairs hear of the link before they hear of its loss
            await asyncio.wait([self._meeting])
            self._meeting = None
        self._offers = None
        self._beats.forget()
        self._counts.link_lost()
        await asyncio.gather(*(control.link_lost(reason) for control in self.controls.values()))

    def _write_now(self, frame: Frame) -> bool:
        control = self._by_ldev.get(frame.pair)
        return control is not None and control.pair.s_vol.write_now(frame)

    def _late(self, ldev: int) -> None:
        if control := self._by_ldev.get(ldev):
            control.pair.s_vol.keeps_waiting()

    async def _received(self, frame: Frame) -> None:
        while self._meeting is not None:
            await asyncio.shield(self._meeting)
        if frame.type is FrameType.PORT_GROUPS:
            self._ports.receive(frame)
        elif frame.type is FrameType.WITNESS:
            self._witness.hear(frame.length_bytes, there=bool(frame.flags & BeatFlag.WITNESS))
            self._beats.heard = frame.epoch
            self._beats.answered(frame.offset_bytes)
            if frame.flags & BeatFlag.LAST:
                self._beats.release()
        elif frame.type is FrameType.STATE_COUNT:
            await self._counts.receive(frame)
        elif frame.type is FrameType.PAIRS:
            offers, changed = decode_pairs(frame.payload)
            self._offers = {offer.name: offer for offer in offers}
            self._meeting = asyncio.create_task(self._meet_anew(changed))
        elif control := self._by_ldev.get(frame.pair):
            await control.receive(frame)
        else:
            self.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))


def _offer(control: PairControl) -> PairOffer:
    identity, volume = control.half.identity, control.half.volume
    return PairOffer(
        identity.name,
        identity.ldev,
        volume.size_bytes,
        volume.block_length,
        identity.quorum,
        control.group.name,
        identity.fence,
        identity.medium,
        identity.stretched,
        identity.leased,
    )
