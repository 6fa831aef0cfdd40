"""The members of the witness's etcd cluster: selection of a working one, and the check that they are one cluster. [IO]

Requests go to one member, until it fails. They are never sent to all members, because endpoints that are separate etcd
clusters by mistake would then all hold the array's witness counter, and each of them could decide a tiebreak.

etcd's cluster ID does not reveal such a mistake: it is derived from the command line, so unrelated or restored
instances can share it. Instead, a key that was written through one member is read back through all of them.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from storage_model.pair.timeouts import WITNESS_ENDPOINT_CHECK_SECONDS
from target.replication.witness.member import Document, EtcdMember
from target.replication.witness.store import StoreUnreachable
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.witness")


class Cluster:
    """The configured members. ``read`` performs a linearizable read of a key at one of them."""

    def __init__(self, members: Sequence[EtcdMember], read: Callable[[EtcdMember, str], Awaitable[str | None]]) -> None:
        self.members = members
        self._read = read
        self._active: EtcdMember | None = None
        self._probe_key = "pairvol/"  # any key tests that a member responds
        self._is_check_due = asyncio.Event()
        self._is_checking = False
        self._conflict = ""
        self._reported: set[EtcdMember] = set()
        self._tasks = BackgroundTasks("witness")

    async def request(self, path: str, request: Document) -> Document:
        """Send a request to the active member, or to another one if that fails. Raises StoreUnreachable."""
        if len(self.members) == 1:
            return await self.members[0].request(path, request)

        if not self._is_checking:
            self._is_checking = True
            self._tasks.add(asyncio.create_task(self._check_forever()))
        if self._conflict:
            raise StoreUnreachable(self._conflict)

        if (active := self._active) is not None:
            try:
                return await active.request(path, request)
            except StoreUnreachable:
                self._active = None
        self._active = active = await self._find_working_member()
        return await active.request(path, request)

    async def read_at_each_member(self, key: str) -> dict[str, str | None]:
        """Return the value of ``key`` by the URL of each member that responds."""
        return {member.endpoint.url: value for member, value in (await self._read_at(self.members, key)).items()}

    def check_replication(self, key: str) -> None:
        """Check in the background, from now on, that all members return the same value for the newly written key."""
        self._probe_key = key
        self._is_check_due.set()

    async def close(self) -> None:
        """Stop the checks, and close all connections."""
        await self._tasks.stop()
        for member in self.members:
            await member.close()

    def _failed_members(self) -> list[EtcdMember]:
        is_any_working = any(member.error == "" for member in self.members)
        return [member for member in self.members if member.error and is_any_working]

    async def _find_working_member(self) -> EtcdMember:
        """Return the first member that completes a read. The other reads continue, to keep their connections open."""
        reads = [asyncio.create_task(self._read_at([member], self._probe_key)) for member in self.members]
        for read in reads:
            self._tasks.add(read)
        for first in asyncio.as_completed(reads):
            if values := await first:
                return next(iter(values))
        raise StoreUnreachable("; ".join(f"{member.endpoint.url}: {member.error}" for member in self.members))

    async def _read_at(self, members: Sequence[EtcdMember], key: str) -> dict[EtcdMember, str | None]:
        """Return the value of ``key`` at each of ``members`` that responds."""
        values = await asyncio.gather(*(self._read(member, key) for member in members), return_exceptions=True)
        return {
            member: value for member, value in zip(members, values, strict=True) if not isinstance(value, BaseException)
        }

    async def _check_forever(self) -> None:
        while True:
            self._is_check_due.clear()
            await self._check_one_cluster()
            self._log_failed_members()
            timer = asyncio.get_running_loop().call_later(WITNESS_ENDPOINT_CHECK_SECONDS, self._is_check_due.set)
            await self._is_check_due.wait()
            timer.cancel()

    async def _check_one_cluster(self) -> None:
        values = await self._read_at(self.members, self._probe_key)
        if len(set(values.values())) > 1:  # the key may have been written between the reads
            values = await self._read_at(list(values), self._probe_key)
        by_value = {value: member.endpoint.url for member, value in values.items()}
        self._conflict = ""
        if len(by_value) > 1:
            self._conflict = (
                f"{' and '.join(by_value.values())} belong to different etcd clusters;"
                " list the members of only one cluster in [witness] endpoints"
            )

    def _log_failed_members(self) -> None:
        for member in self._failed_members():
            if member not in self._reported:
                self._reported.add(member)
                log.warning("%s", _describe_failure(member))
        for member in [member for member in self._reported if not member.error]:
            self._reported.remove(member)
            log.info("witness: endpoint %s has recovered", member.endpoint.url)


def _describe_failure(member: EtcdMember) -> str:
    return f"witness: endpoint {member.endpoint.url} has failed: {member.error}; the other endpoints are used"
