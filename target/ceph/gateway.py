"""This array as a gateway of one image: it stands by, or has the lock and serves. [IO]

The record says who is to serve; Ceph's lock makes sure that nobody else can. The one who is named waits for a member to
give the lock back, and breaks that of a former member, whose writes Ceph then refuses.
"""

import asyncio
import logging
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from storage_model.errors import UserError
from storage_model.gateway_record import GatewayRecord, Member
from storage_model.volume import InTransition, MediumFailure, StandsBy, VolumeError
from target.ceph.membership import BEAT_SECONDS, SILENCE_SECONDS, Membership
from target.ceph.rbd_image import ImageName, ImageUnfit, RbdImage
from target.ceph.rbd_volume import RbdVolume
from target.volumes.network_volume import ServerLost

log = logging.getLogger("pairvol.array")

_START_SECONDS = 30.0
_GIVE_WAY_SECONDS = 5.0
_AGAIN_SECONDS = 1.0
_SIZE_SECONDS = 1.0


class Follower(Protocol):
    """The logical unit, as its gateway sees it."""

    def adopt(self, record: GatewayRecord) -> Awaitable[object]:
        """See :class:`Membership`."""
        ...

    async def set_serving(self, serves: bool) -> None:
        """The gate of the volume is about to open, or has closed."""
        ...

    def grown(self) -> None:
        """The volume has."""
        ...


class Gateway:
    """Made by :meth:`open`. A ``paired`` image has no other gateway: its requests wait while Ceph is lost."""

    def __init__(self, image: RbdImage, member: Member, block_length: int, *, paired: bool) -> None:
        self.member = member
        self.volume = RbdVolume(image, block_length, self._close)
        self.membership = Membership(image, self._adopt)
        # Ceph's fence cannot stop a read of a hole that librbd answers out of its object map.
        self.volume.is_ours = lambda: self.membership.is_certain
        self.follower: Follower | None = None
        self.trouble: VolumeError | None = None
        """Why it has no part in the record now."""
        self._paired = paired
        self._former = ""  # the client that it was before
        self._started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run())

    @classmethod
    async def open(cls, name: ImageName, member: Member, block_length: int, *, paired: bool) -> "Gateway":
        """Returns when it serves, or stands by. Raises UserError, and then the image was not written."""
        try:
            async with asyncio.timeout(_START_SECONDS):
                gateway = cls(await _opened(name), member, block_length, paired=paired)
                try:
                    await gateway._started
                except BaseException:
                    await gateway._close()
                    raise
        except TimeoutError:
            raise UserError(f"{name}: its OSDs do not answer within {_START_SECONDS:g} s (ceph status)") from None
        except VolumeError as error:
            raise UserError(str(error)) from None
        return gateway

    @property
    def refusal(self) -> type[VolumeError] | None:
        """What a command ends with that wants the medium now; None: it is served, or waits for the lock."""
        membership = self.membership
        if isinstance(self.trouble, ImageUnfit):
            return MediumFailure
        if (self.trouble is not None or membership.is_cut_off) and len(membership.record.members) > 1:
            return StandsBy
        if self.trouble is not None or not membership.record.active:
            return InTransition
        return None if membership.is_active else StandsBy

    def _adopt(self, record: GatewayRecord) -> Awaitable[object]:
        if not (self.membership.is_active and self.volume.is_open):
            self._close_gate()
        return asyncio.gather() if self.follower is None else self.follower.adopt(record)

    def _close_gate(self) -> None:
        """What has waited while another gateway served must never be written: its host has gone on there."""
        waits = self.trouble is None and self.membership.is_active
        waits |= self._paired and not isinstance(self.trouble, ImageUnfit)
        self.volume.close_gate(None if waits else self.refusal)

    # ------------------------------------------------------------------------------------ one client after the other

    async def _run(self) -> None:
        while True:
            try:
                async with asyncio.TaskGroup() as tasks:
                    await self.volume.image.make_record()
                    membership = self.membership
                    for work in (membership.beat, membership.confirm_adopted, self._take_part, self._watch_image):
                        _ = tasks.create_task(work())
            except ExceptionGroup as errors:
                if not self._started.done():
                    self._started.set_exception(errors.exceptions[0])
                    return
                self._troubled(errors.exceptions[0])
            await self._stop_serving()
            self._former = self.membership.client
            await self.volume.image.close()
            await self._connect_anew()

    def _troubled(self, error: Exception) -> None:
        if str(error) != str(self.trouble):
            log.error("%s; connecting anew", error, exc_info=None if isinstance(error, VolumeError) else error)
        self.trouble = error if isinstance(error, VolumeError) else ServerLost(str(error))
        self._close_gate()

    async def _connect_anew(self) -> None:
        while True:
            await asyncio.sleep(_AGAIN_SECONDS)
            try:
                image = await _opened(self.volume.image.name, self.volume.identity)
            except VolumeError as error:
                self._troubled(error)
            else:
                self.volume.image, self.membership = image, Membership(image, self._adopt)
                self.volume.lost.clear()
                return

    async def _close(self) -> None:
        await _not_for_ever(self._leave())

    async def _leave(self) -> None:
        """Another gateway goes on at once."""
        self._task.cancel()
        await asyncio.wait([self._task])
        membership, self.follower = self.membership, None
        self.trouble = ImageUnfit(f"{self.volume.name} is closed")
        with suppress(VolumeError):
            if await self._stop_serving():
                await self.volume.image.unlock()
            if membership.client in membership.record.members:
                await membership.change(lambda record: record.without(membership.client))
        await self.volume.image.close()

    async def _watch_image(self) -> None:
        volume = self.volume
        while True:
            size = await volume.image.size()
            if size < volume.size_bytes:
                raise ImageUnfit(f"{volume.name} has shrunk from {volume.size_bytes} to {size} bytes")
            volume.stored_bytes = size - size % volume.block_length
            if volume.stored_bytes > volume.size_bytes and self.follower is not None:
                await self.membership.change(lambda record: replace(record, size_bytes=volume.stored_bytes))
                await volume.grow(volume.stored_bytes)
                self.follower.grown()
            await asyncio.sleep(_SIZE_SECONDS)

    # ------------------------------------------------------------------------------------------- member, and active

    async def _take_part(self) -> None:
        membership = self.membership
        await self._join()
        await self.volume.image.watch()
        while True:
            record = membership.record
            if self.volume.lost.is_set():
                raise ServerLost(f"{self.volume.name}: a request was cut off")
            if membership.serves and not self.volume.is_open:
                await self._give_way()
            elif membership.client not in record.members:
                await self._join()
            elif not record.active:
                await membership.change(self._named_if_nobody_is)
            elif membership.is_active and not membership.serves:
                await self._try_to_serve()
            else:
                if not self._started.done() and membership.is_certain:
                    self._started.set_result(None)
                self.volume.wake()
                await membership.next_look()

    def _named_if_nobody_is(self, record: GatewayRecord) -> GatewayRecord:
        client = self.membership.client
        return replace(record, active=record.active or client) if client in record.members else record

    async def _join(self) -> None:
        """Who is in the way may be this array itself before a crash: there is time for it to be struck out."""
        membership, volume = self.membership, self.volume
        await self._locker()
        for _ in range(round(2 * SILENCE_SECONDS / BEAT_SECONDS)):
            await membership.change(self._joined)
            if membership.client in membership.record.members:
                self.trouble = None
                self._close_gate()
                return
            await asyncio.sleep(BEAT_SECONDS)
        raise ImageUnfit(f"{volume.name}: {membership.record.rivalry(self.member, paired=self._paired)}")

    def _joined(self, record: GatewayRecord) -> GatewayRecord:
        volume, member = self.volume, self.member
        record = replace(record.without(self._former), table=record.table)  # its sessions are still there
        if objection := record.objection(member, volume.image.size_bytes, volume.block_length):
            raise ImageUnfit(f"{volume.name}: {objection}")
        if record.rivalry(member, paired=self._paired):
            return record
        return replace(
            record,
            members={**record.members, self.membership.client: member},
            size_bytes=max(record.size_bytes, volume.size_bytes),
            block_length=volume.block_length,
            paired_at=member.serial if self._paired else "",
            parameters=record.parameters if record.members or self._started.done() else "{}",  # a power on
        )

    async def _locker(self) -> str:
        """The gateway that has the lock, if any. Raises ImageUnfit where it is no gateway, at the start.

        Later that is waited for: ``rbd snap create`` has the lock for a moment, if it comes between two gateways.
        """
        told = ""
        while True:
            locker = await self.volume.image.locker()
            await self.membership.look()
            if not locker or locker in self.membership.record.lockers:
                return locker
            if locker != await self.volume.image.locker():
                continue
            in_use = f"{self.volume.name}: it is in use by a client at {locker} (rbd lock ls)"
            if not self._started.done():
                raise ImageUnfit(in_use)
            if told != (told := locker):
                log.warning("%s; hosts wait", in_use)
            await self.membership.next_look()

    async def _try_to_serve(self) -> None:
        membership, image, client = self.membership, self.volume.image, self.membership.client
        locker = await self._locker()
        if not membership.is_active or locker in membership.record.members:
            await membership.next_look()
            return
        if locker:
            log.warning("%s: breaking the lock of the gateway that was at %s", image.name, locker)
            await image.break_lock(locker)
            return
        await membership.change(lambda record: record.locked_by(client))
        await image.lock()
        await self.volume.roll_back()
        await membership.look()  # with the lock: whatever was decided before is in force here
        membership.set_serving(True)
        if self.follower is not None:
            await self.follower.set_serving(True)
        if membership.is_active:
            self.volume.open_gate()
            log.info("%s: this gateway is the active one", image.name)

    async def _give_way(self) -> None:
        """Where a request does not end this gateway falls silent, so that the next one shuts it out."""
        try:
            async with asyncio.timeout(_GIVE_WAY_SECONDS):
                await self._stop_serving()
        except TimeoutError:
            raise ServerLost(f"{self.volume.name}: Ceph does not answer, and another gateway is to serve") from None
        await self.volume.image.unlock()
        self.membership.set_serving(False)
        log.info("%s: this gateway stands by", self.volume.name)

    async def _stop_serving(self) -> bool:
        """Returns when Ceph has no request of this gateway. True if it had the lock."""
        self._close_gate()
        if self.follower is not None:
            await self.follower.set_serving(False)
        await self.volume.idle.wait()
        return self.membership.serves


async def _opened(name: ImageName, identity: str = "") -> RbdImage:
    image = RbdImage(name)
    try:
        await image.open()
        if identity not in ("", image.identity):
            raise ImageUnfit(f"{name}: it is another image than hosts know; a restart serves it as a new disk")
    except BaseException:
        await _not_for_ever(image.close())
        raise
    return image


async def _not_for_ever(closing: Coroutine[None, None, None]) -> None:
    """All that was acknowledged is durable, and the next gateway breaks the lock: a silent Ceph is not waited for."""
    await asyncio.wait([asyncio.create_task(closing)], timeout=_GIVE_WAY_SECONDS)
