"""Hosts that send READ, WRITE and COMPARE AND WRITE to a few shared blocks, and record the results."""

import asyncio
import itertools
import time
from math import inf
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.chaos.active_active.history import EMPTY, Kind, Operation
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.managed_sites import HostAccount, ManagedSite
from tests.support.operated_array import BLOCK

BLOCKS = 16
"""Number of test blocks. Each is one 4 KiB page, so that commands take the fast path and are forwarded in batches."""
_LOGICAL_BLOCKS = 8
_PAGE = _LOGICAL_BLOCKS * BLOCK
_THINK_SECONDS = 0.004
_AGAIN_SECONDS = 0.05
_MISCOMPARE = 0xE
COMMAND_TIMEOUT_SECONDS = 25.0


def _block(value: int) -> bytes:
    return value.to_bytes(8, "big") * (_PAGE // 8)


class Host:
    """One client of one array. ``histories`` holds the operations on each block, and is shared by all hosts."""

    def __init__(
        self,
        account: HostAccount,
        array: ManagedSite,
        random: Random,
        numbers: itertools.count[int],
        histories: list[list[Operation]],
    ) -> None:
        self.name = account.iqn.partition(":")[2]
        self._account = account
        self._array = array
        self._random = random
        self._numbers = numbers
        self._histories = histories
        self._seen = [EMPTY] * BLOCKS
        self._session: IscsiSession | None = None
        self.good: list[float] = []
        """Completion times of commands that returned GOOD or MISCOMPARE."""

    async def run(self) -> None:
        """Send random commands until cancelled, reconnecting after session errors."""
        while True:
            try:
                if self._session is None:
                    self._session = await IscsiSession.connect(
                        *self._array.address, self._array.iqn, self._account.iqn, chap=self._account.chap
                    )
                await self._one()
                await asyncio.sleep(_THINK_SECONDS * self._random.expovariate(1.0))
            except SessionError:
                self.close()
                await asyncio.sleep(_AGAIN_SECONDS)

    def close(self) -> None:
        """Drop the connection without a logout."""
        if self._session is not None:
            self._session.close()
            self._session = None

    async def _one(self) -> None:
        lba = self._random.randrange(BLOCKS)
        chance = self._random.random()
        if chance < 0.4:
            await self.read(lba)
        elif chance < 0.75:
            value = next(self._numbers)
            await self._change(
                Kind.WRITE, lba, value, 0, write_cdb(lba * _LOGICAL_BLOCKS, _LOGICAL_BLOCKS), _block(value)
            )
        else:
            value = next(self._numbers)
            expected = self._seen[lba]
            cdb = build_command("COMPARE AND WRITE", lba=lba * _LOGICAL_BLOCKS, blocks=_LOGICAL_BLOCKS).cdb
            await self._change(Kind.SWAP, lba, value, expected, cdb, _block(expected) + _block(value))

    async def read(self, lba: int) -> int | None:
        """Read a block and return its value, or None if the command failed. Raises SessionError."""
        began = time.monotonic()
        cdb = read_cdb(lba * _LOGICAL_BLOCKS, _LOGICAL_BLOCKS)
        outcome = await self._execute(cdb, b"", _PAGE)
        if outcome.status != ScsiStatus.GOOD:
            return None
        value = self._seen[lba] = int.from_bytes(outcome.data_in[:8], "big")
        assert outcome.data_in == _block(value), f"{self.name} reads a torn block {lba}"
        self._note(lba, Operation(self.name, Kind.READ, value, 0, began, time.monotonic()))
        return value

    async def _change(self, kind: Kind, lba: int, value: int, expected: int, cdb: bytes, data: bytes) -> None:
        began = time.monotonic()
        ended = inf
        try:
            outcome = await self._execute(cdb, data, 0)
            if outcome.status == ScsiStatus.GOOD:
                ended = time.monotonic()
                self._seen[lba] = value
            elif outcome.status == ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0xF == _MISCOMPARE:
                kind = Kind.MISCOMPARE
                ended = time.monotonic()
                self._seen[lba] = EMPTY
        finally:
            self._note(lba, Operation(self.name, kind, value, expected, began, ended))

    async def _execute(self, cdb: bytes, data: bytes, data_in_length: int) -> ScsiOutcome:
        assert self._session is not None
        return await self._session.execute(0, cdb, data, data_in_length, COMMAND_TIMEOUT_SECONDS)

    def _note(self, lba: int, operation: Operation) -> None:
        self._histories[lba].append(operation)
        if operation.ended != inf:
            self.good.append(operation.ended)
