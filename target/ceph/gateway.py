"""The active/standby state machine of this array as a gateway for one RBD image. [IO]

A gateway is an array that serves the image. The gateway record, stored in Ceph, names the active gateway. Ceph's
exclusive lock on the image keeps all other gateways from writing. A new active gateway waits for the lock if its holder
is still a member of the record. If the holder is no longer a member, the new gateway breaks the lock, and Ceph fences
the holder.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Protocol

from storage_model.errors import UserError
from storage_model.protocol.unit_frames import UnitParameters
from storage_model.volume import InStandby, InTransition, MediumFailure, VolumeError
from target.ceph.connection import ImageName, ImageUnusable
from target.ceph.membership import HEARTBEAT_SECONDS, MEMBER_TIMEOUT_SECONDS, Membership
from target.ceph.rbd_image import RbdImage
from target.ceph.rbd_volume import RbdVolume
from target.ceph.record import GatewayMember, GatewayRecord
from target.ceph.record_upgrade import upgrade_record
from target.volumes.network.network_volume import ServerLost
from target.volumes.opening.path_errors import CephUnreachable

log = logging.getLogger("pairvol.array")

_START_TIMEOUT_SECONDS = 30.0
_DEMOTE_TIMEOUT_SECONDS = 5.0
_RECONNECT_DELAY_SECONDS = 1.0
_SIZE_POLL_SECONDS = 1.0


class GatewayListener(Protocol):
    """The callbacks from a gateway to its logical unit."""

    def apply_record(self, record: GatewayRecord) -> Awaitable[object]:
        """Apply a new version of the shared gateway record to the logical unit.

        The returned awaitable completes when the resulting aborts and resets are done.
        """
        ...

    async def set_serving(self, is_serving: bool) -> None:
        """Handle this gateway becoming active (True) or ceasing to be active (False).

        The call with True comes before the volume accepts I/O. The call with False comes after it has stopped accepting
        I/O.
        """
        ...

    def on_resized(self) -> None:
        """Handle growth of the volume."""
        ...


class Gateway:
    """This array's gateway for one image, created by :meth:`open`.

    If it ``is_exclusive``, the image has no other gateway, so requests wait and do not fail while Ceph is unreachable.
    """

    def __init__(self, image: RbdImage, member: GatewayMember, block_length: int, *, is_exclusive: bool) -> None:
        self.member = member
        self.volume = RbdVolume(image, block_length, self._close, is_shared=not is_exclusive)
        self.membership = Membership(image, self._apply_record)
        # Blocklisting cannot stop reads of holes, which librbd serves from its object map, so reads need a lease.
        self.volume.has_lease = lambda: self.membership.has_lease
        self.listener: GatewayListener | None = None
        self.error: VolumeError | None = None
        """The error that ended this gateway's membership in the shared gateway record, or None."""
        self._is_exclusive = is_exclusive
        self._previous_client = ""  # the Ceph client address before the last reconnect
        self._started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run())

    @classmethod
    async def open(cls, name: ImageName, member: GatewayMember, block_length: int, *, is_exclusive: bool) -> Gateway:
        """Open the image and wait until the gateway is active or standby. On UserError, the image is unmodified."""
        async with _starting(name):
            gateway = cls(await _open_image(name), member, block_length, is_exclusive=is_exclusive)
            try:
                await gateway._started
            except BaseException:
                await gateway._close()
                raise
        return gateway

    @property
    def access_error(self) -> type[VolumeError] | None:
        """The error with which reads and writes must fail at this gateway, or None if it is the active gateway.

        The active gateway serves them, or holds them until it has the image's exclusive lock.
        """
        membership = self.membership
        if isinstance(self.error, ImageUnusable):
            return MediumFailure
        if (self.error is not None or membership.is_ceph_unreachable) and len(membership.record.members) > 1:
            return InStandby
        if self.error is not None or not membership.record.active:
            return InTransition
        return None if membership.is_active else InStandby

    def _apply_record(self, record: GatewayRecord) -> Awaitable[object]:
        if not (self.membership.is_active and self.volume.is_open):
            self._close_gate()
        return asyncio.gather() if self.listener is None else self.listener.apply_record(record)

    def _close_gate(self) -> None:
        """Stop sending I/O requests to Ceph: either hold them or fail them.

        They fail if another gateway may take over. The host then continues on the other gateway, so a held write could
        later overwrite newer data.
        """
        waits = self.error is None and self.membership.is_active
        waits |= self._is_exclusive and not isinstance(self.error, ImageUnusable)
        self.volume.close_gate(None if waits else self.access_error)

    async def _run(self) -> None:
        """Run the gateway's tasks on one Ceph connection after another. A failure of any task ends the connection.

        Before the gateway has started, a failure is passed to :meth:`open` instead, and there is no reconnect.
        """
        while True:
            try:
                async with asyncio.TaskGroup() as tasks:
                    await self.volume.image.create_record()
                    await upgrade_record(self.volume.image)
                    membership = self.membership
                    for work in (
                        membership.run_heartbeat,
                        membership.confirm_applied,
                        self._run_member,
                        self._poll_image_size,
                    ):
                        _ = tasks.create_task(work())
            except ExceptionGroup as errors:
                if not self._started.done():
                    self._started.set_exception(errors.exceptions[0])
                    return
                self._record_error(errors.exceptions[0])

            await self._stop_serving()
            self._previous_client = self.membership.client  # the next join removes its entry from the record
            await self.volume.image.close()
            await self._reconnect()

    def _record_error(self, error: Exception) -> None:
        if str(error) != str(self.error):
            log.error("%s; reconnecting to Ceph", error, exc_info=None if isinstance(error, VolumeError) else error)
        self.error = error if isinstance(error, VolumeError) else ServerLost(str(error))
        self._close_gate()

    async def _reconnect(self) -> None:
        while True:
            await asyncio.sleep(_RECONNECT_DELAY_SECONDS)
            try:
                image = await _open_image(self.volume.image.name, self.volume.volume_id)
            except VolumeError as error:
                self._record_error(error)
            else:
                self.membership = Membership(image, self._apply_record)
                self.volume.image = image
                self.volume.disconnected.clear()
                return

    async def _close(self) -> None:
        await _close_with_timeout(self._leave())

    async def _leave(self) -> None:
        """Release the image's exclusive lock, remove this gateway from the gateway record, and close the image.

        Another gateway can then take over without waiting for a timeout.
        """
        self._task.cancel()
        await asyncio.wait([self._task])
        membership = self.membership
        self.listener = None
        self.error = ImageUnusable(f"{self.volume.name} is closed")

        with suppress(VolumeError):
            if await self._stop_serving():
                await self.volume.image.unlock()
            if membership.client in membership.record.members:
                await membership.update(lambda record: record.without_gateway(membership.client))
        await self.volume.image.close()

    async def _poll_image_size(self) -> None:
        volume = self.volume
        while True:
            served_bytes = volume.size_bytes  # first, because the volume may grow during the query
            size = await volume.image.refresh_size()
            if size < served_bytes:
                raise ImageUnusable(f"{volume.name} has shrunk from {volume.size_bytes} to {size} bytes")
            volume.backing_bytes = max(volume.size_bytes, size - size % volume.block_length)

            if volume.backing_bytes > volume.size_bytes and self.listener is not None:
                await self.membership.update(lambda record: replace(record, size_bytes=volume.backing_bytes))
                await volume.grow(volume.backing_bytes)
                self.listener.on_resized()
            await asyncio.sleep(_SIZE_POLL_SECONDS)

    async def _run_member(self) -> None:
        """Join the gateway record, and then keep this gateway's role in line with it, one step per round."""
        membership = self.membership
        await self._join()
        await self.volume.image.watch()

        while True:
            record = membership.record
            if self.volume.disconnected.is_set():
                raise ServerLost(f"{self.volume.name}: a request was interrupted")
            if membership.is_serving and not self.volume.is_open:  # a new record has stopped its I/O
                await self._demote()
            elif membership.client not in record.members:  # another gateway has evicted this one
                await self._join()
            elif not record.active:
                await membership.update(self._claim_active_if_vacant)
            elif membership.is_active and not membership.is_serving:  # it is named as active, but lacks the lock
                await self._try_promote()
            else:
                # The role is settled. Held requests may be waiting for a renewed lease.
                if not self._started.done() and membership.has_lease:
                    self._started.set_result(None)
                self.volume.wake_waiters()
                await membership.wait_for_refresh()

    def _claim_active_if_vacant(self, record: GatewayRecord) -> GatewayRecord:
        client = self.membership.client
        return replace(record, active=record.active or client) if client in record.members else record

    async def _join(self) -> None:
        """Add this gateway to the members of the shared gateway record. Raises ImageUnusable on a lasting conflict.

        A conflicting member may be dead; for example, it may be this array before a crash. The attempt is therefore
        repeated until such a member would have timed out.
        """
        membership = self.membership
        volume = self.volume
        await self._find_lock_owner()

        for _ in range(round(2 * MEMBER_TIMEOUT_SECONDS / HEARTBEAT_SECONDS)):
            await membership.update(self._add_self_to_record)
            if membership.client in membership.record.members:
                self.error = None
                self._close_gate()  # decides again whether host I/O is held or fails until the promotion
                return
            await asyncio.sleep(HEARTBEAT_SECONDS)

        conflict = membership.record.member_conflict(self.member, is_exclusive=self._is_exclusive)
        raise ImageUnusable(f"{volume.name}: {conflict}")

    def _add_self_to_record(self, record: GatewayRecord) -> GatewayRecord:
        """Return ``record`` with this gateway as a member, unless another member conflicts. Raises ImageUnusable."""
        volume = self.volume
        member = self.member

        # Remove the entry from before a reconnect, but keep any RESERVE, because the iSCSI sessions have survived.
        record = replace(record.without_gateway(self._previous_client), reservation_update=record.reservation_update)

        if mismatch := record.image_mismatch(member, volume.image.size_bytes, volume.block_length):
            raise ImageUnusable(f"{volume.name}: {mismatch}")
        if record.member_conflict(member, is_exclusive=self._is_exclusive):
            return record

        return replace(
            record,
            members={**record.members, self.membership.client: member},
            size_bytes=max(record.size_bytes, volume.size_bytes),
            block_length=volume.block_length,
            exclusive_to=member.serial if self._is_exclusive else "",
            # The start of the first gateway is the LU's power on, which resets parameters such as the mode pages.
            parameters=record.parameters if record.members or self._started.done() else UnitParameters(),
        )

    async def _find_lock_owner(self) -> str:
        """Return the Ceph client address of the gateway that holds the image's exclusive lock, or "" if it is free.

        If the holder is not a gateway, raise ImageUnusable at startup. After startup, wait for its release instead,
        because ``rbd snap create`` can take the lock briefly during a switchover.
        """
        logged_owner = ""
        while True:
            owner = await self.volume.image.read_lock_owner()
            await self.membership.refresh()  # afterwards, because a gateway enters ``lockers`` before it locks
            if not owner or owner in self.membership.record.lockers:
                return owner
            # The lock may have changed hands during the refresh. Report only a client that still holds it.
            if owner != await self.volume.image.read_lock_owner():
                continue

            in_use = f"{self.volume.name}: it is in use by a client at {owner} (rbd lock ls)"
            if not self._started.done():
                raise ImageUnusable(in_use)
            if owner != logged_owner:
                logged_owner = owner
                log.warning("%s; host I/O is held until the lock is released", in_use)
            await self.membership.wait_for_refresh()

    async def _try_promote(self) -> None:
        """Take one step from standby to active. The caller repeats this until the gateway serves, or loses the role.

        If a member holds the image's lock, wait for its release. If a former member holds it, break it. If it is free,
        take it, undo any interrupted atomic write, and start to serve.
        """
        membership = self.membership
        image = self.volume.image
        client = self.membership.client

        owner = await self._find_lock_owner()
        if not membership.is_active or owner in membership.record.members:
            await membership.wait_for_refresh()
            return
        if owner:
            log.warning("%s: breaking the lock of the former gateway at %s and blocklisting it", image.name, owner)
            await image.break_lock(owner)
            return

        # Register first, because the other gateways break only the locks of registered clients.
        await membership.update(lambda record: record.with_locker(client))
        await image.lock()
        await self.volume.roll_back()
        await membership.refresh()  # with the lock held, so that all earlier changes of the record apply here

        membership.set_serving(True)
        if self.listener is not None:
            await self.listener.set_serving(True)
        if membership.is_active:  # the role may have moved during the waits above
            self.volume.open_gate()
            log.info("%s: gateway standby -> active: acquired the image's lock", image.name)

    async def _demote(self) -> None:
        """Go from active to standby: wait for the I/O in flight, then release the image's exclusive lock.

        If the I/O does not complete in time, raise ServerLost and keep the lock. The next active gateway then fences
        this one.
        """
        try:
            async with asyncio.timeout(_DEMOTE_TIMEOUT_SECONDS):
                await self._stop_serving()
        except TimeoutError:
            raise ServerLost(f"{self.volume.name}: timed out draining I/O for a gateway switchover") from None
        await self.volume.image.unlock()
        self.membership.set_serving(False)
        log.info("%s: gateway active -> standby: released the image's lock", self.volume.name)

    async def _stop_serving(self) -> bool:
        """Stop sending I/O to Ceph and wait for the I/O in flight. Return whether the image's lock is held here."""
        self._close_gate()
        if self.listener is not None:
            await self.listener.set_serving(False)
        await self.volume.idle.wait()
        return self.membership.is_serving


async def measure_image(name: ImageName) -> int:
    """Return the size of an image in bytes, without joining its gateways. Raises UserError."""
    async with _starting(name):
        image = await _open_image(name)
    await _close_with_timeout(image.close())
    return image.size_bytes


@asynccontextmanager
async def _starting(name: ImageName) -> AsyncIterator[None]:
    """Limit the time of the first access to an image, and raise UserError if it fails."""
    try:
        async with asyncio.timeout(_START_TIMEOUT_SECONDS):
            yield
    except TimeoutError:
        raise CephUnreachable(
            f"{name}: no response from the OSDs within {_START_TIMEOUT_SECONDS:g} s", fix="check ceph status"
        ) from None
    except ServerLost as error:
        raise CephUnreachable(str(error), fix="check ceph status, and the Ceph configuration file") from None
    except VolumeError as error:
        raise UserError(str(error), fix="check the Ceph configuration file, and the image with rbd info") from None


async def _open_image(name: ImageName, volume_id: str = "") -> RbdImage:
    image = RbdImage(name)
    try:
        await image.open()
        if volume_id not in ("", image.volume_id):
            raise ImageUnusable(f"{name}: the image was replaced; restart the array to serve it as a new disk")
    except BaseException:
        await _close_with_timeout(image.close())
        raise
    return image


async def _close_with_timeout(closing: Coroutine[None, None, None]) -> None:
    """Run the coroutine ``closing``, which disconnects from Ceph, and wait only a limited time for it.

    Not waiting longer is safe: acknowledged writes are durable, and another gateway can break the image's lock.
    """
    await asyncio.wait([asyncio.create_task(closing)], timeout=_DEMOTE_TIMEOUT_SECONDS)
