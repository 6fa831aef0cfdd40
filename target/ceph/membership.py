"""One client's part in the record of an image: it beats, follows and changes it, and strikes out who is silent. [IO]"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace

from storage_model.gateway_record import Beat, GatewayRecord
from target.ceph.rbd_image import RbdImage

log = logging.getLogger("pairvol.array")

BEAT_SECONDS = 0.3
SILENCE_SECONDS = 2.0
"""A gateway that has not beaten for so long is taken for lost."""
_CUT_OFF_SECONDS = 7.0
_DRIFT = 0.9
_EXCUSES = 3
"""While Ceph is slow nobody can beat. That holds for so many slow beats of this client: the other one may be dead."""


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Membership:
    """``adopt`` puts a newer record into force here; what it returns ends when all that follows from that has.

    Methods raise VolumeError.
    """

    def __init__(self, image: RbdImage, adopt: Callable[[GatewayRecord], Awaitable[object]]) -> None:
        self.client = image.client
        self.record = GatewayRecord(version=-1)
        self.serves = False
        self._image = image
        self._adopt = adopt
        self._beats: dict[str, Beat] = {}
        self._heard_at: dict[str, float] = {}
        self._excused: Counter[str] = Counter()  # how often since it was heard
        self._said, self._said_at = Beat(0, -1, False), 0.0
        self._in_force = -1
        self._member_until = self._answered_at = _now()
        self._changing = asyncio.Lock()
        self._news, self._looked = asyncio.Event(), asyncio.Event()
        self._adopted: asyncio.Queue[tuple[int, Awaitable[object]]] = asyncio.Queue()
        image.notified = self._news.set

    @property
    def is_active(self) -> bool:
        """True if the record names this client; it may not have the lock yet."""
        return self.record.active == self.client

    @property
    def is_certain(self) -> bool:
        """False when its last beat is so old that others may have taken it for lost."""
        return _now() < self._member_until

    @property
    def is_cut_off(self) -> bool:
        """True when Ceph has not answered for longer than the death of an OSD takes."""
        return _now() > self._answered_at + _CUT_OFF_SECONDS

    def is_in_force(self, version: int) -> bool:
        """True when all gateways act on that version of the record, the one with the image's lock among them."""
        beats = [self._beats.get(client) for client in self.record.members]
        return all(beat and beat.version >= version for beat in beats) and any(beat and beat.serves for beat in beats)

    def set_serving(self, serves: bool) -> None:
        """Tell the others whether this client has the lock."""
        self.serves = serves
        self._news.set()

    async def next_look(self) -> None:
        """Returns when the record has been read again, or should have been."""
        await _set_within(self._looked, BEAT_SECONDS)

    async def look(self) -> None:
        """Read the record."""
        record, beats = await self._image.read_record()
        self._answered()
        clients = beats.keys() | record.members.keys()
        same = {client: at for client, at in self._heard_at.items() if beats.get(client) == self._beats.get(client)}
        self._beats, self._heard_at = beats, {client: same.get(client, _now()) for client in clients}
        self._excused = Counter({client: self._excused[client] for client in same})
        self._take(record)
        self._looked.set()
        self._looked = asyncio.Event()

    def _answered(self) -> None:
        if self.is_cut_off:
            seconds = _now() - self._answered_at
            log.warning("%s: Ceph answers again, after %.0f s without service (ceph health)", self._image.name, seconds)
        self._answered_at = _now()

    def _take(self, record: GatewayRecord) -> None:
        if record.version > self.record.version:
            self.record = record
            self._adopted.put_nowait((record.version, self._adopt(record)))

    async def change(self, how: Callable[[GatewayRecord], GatewayRecord]) -> int:
        """Make of the newest record what ``how`` does, which may be asked several times. The version that has it."""
        async with self._changing:
            await self.look()
            while (changed := how(self.record)) != self.record and not await self._write(changed):
                pass
            return self.record.version

    async def _write(self, changed: GatewayRecord, silent: Collection[str] = ()) -> bool:
        changed = replace(changed, version=changed.version + 1)
        written = await self._image.write_record(changed, {client: self._beats.get(client) for client in silent})
        if written:
            self._take(changed)  # the look may find a later one, which does not tell what this one did to whom
            self._image.notify()
        await self.look()
        return written

    async def confirm_adopted(self) -> None:
        """Until it is cancelled: a version is told as in force when the commands have ended that it aborts."""
        while True:
            version, effects = await self._adopted.get()
            await asyncio.shield(effects)
            self._in_force = version
            self._news.set()

    async def beat(self) -> None:
        """Until it is cancelled."""
        while True:
            self._news.clear()
            began = _now()
            if self.client in self.record.members:
                await self._say(Beat(self._said.number + 1, self._in_force, self.serves))
            await self.look()
            if self.client in self.record.members and self._said.number:
                self._member_until = self._said_at + SILENCE_SECONDS * _DRIFT
            if _now() - began > SILENCE_SECONDS / 2:
                self._excused.update(self._heard_at.keys())
                self._heard_at |= {client: _now() for client in self._heard_at if self._excused[client] <= _EXCUSES}
                self._news.set()  # hosts wait for a fresh beat
            await self._strike_out(began - SILENCE_SECONDS)
            await _set_within(self._news, BEAT_SECONDS)

    async def _say(self, beat: Beat) -> None:
        is_news = beat[1:] != self._said[1:]
        if is_news or _now() - self._said_at >= BEAT_SECONDS * _DRIFT:
            self._said, self._said_at = beat, _now()
            await self._image.write_beat(beat)
            self._answered()
        if is_news and len(self.record.members) > 1:
            self._image.notify()

    async def _strike_out(self, silent_since: float) -> None:
        for client, at in self._heard_at.items():
            if at < silent_since and client != self.client:
                member = self.record.members.get(client)
                if await self._write(self.record.without(client), {client}) and member:
                    log.warning(
                        "%s: array %s has fallen silent, and is no gateway any more", self._image.name, member.serial
                    )
                return


async def _set_within(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
