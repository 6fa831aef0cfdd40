"""Random snapshots, deletions and restores under random writes and SIGKILL, compared with a model in memory.

``PAIRVOL_SNAPSHOT_KILLS`` sets the number of kills, and ``PAIRVOL_SNAPSHOT_SEED`` repeats the choices of a run.
"""

import asyncio
import os
import random
import struct
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_task import ScsiStatus
from target.api.client import Unreachable
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.management import manage, reattach

HOST = "iqn.2026-11.org.example:host"
BACKUP = "iqn.2026-11.org.example:backup"
CHUNK_BYTES = 12 << 10
CHUNKS = 60
WRITERS = 3
"""The chunks straddle regions. Writer ``n`` has every third chunk, so the writers share all regions."""

type Share = tuple[int, ...]
"""The stamps in the chunks of one writer."""
type Choices = list[list[Share]]
"""The shares that each writer may have in an image."""


def make_chunk(stamp: int) -> bytes:
    return struct.pack(">Q", stamp) * (CHUNK_BYTES // 8)


async def execute(session: IscsiSession, lun: int, cdb: bytes, data: bytes = b"", length: int = 0) -> bytes:
    async def attempt() -> ScsiOutcome | None:
        outcome = await session.execute(lun, cdb, data, length)
        if outcome.status == ScsiStatus.GOOD:
            return outcome
        assert outcome.sense[2] & 0xF in (2, 6), outcome  # NOT READY just after a restore, or a unit attention
        return None

    outcome = await wait_until(attempt, what="a good status")
    assert outcome is not None
    return bytes(outcome.data_in)


class Campaign:
    """An array and its model. ``history`` has each writer's successive shares; the last may be unacknowledged."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.state = directory / "state"
        volume = f"{CHUNKS * CHUNK_BYTES},name=v"
        options = "--portal", "127.0.0.1:0", "--state-dir", str(self.state), "--volume", volume
        self.array = ArrayProgram(directory, *options, name="array")
        self.random = random.Random(seed)
        self.stamps = count(1)
        self.counts = Counter[str]()
        self.history: Choices = [[(0,) * (CHUNKS // WRITERS)] for _ in range(WRITERS)]
        self.acknowledged = [0] * WRITERS  # the index in the history
        self.snapshots: dict[str, list[Share]] = {}
        self.pending: tuple[str, str, list[int]] | None = None  # the verb, the name and `acknowledged` before
        self.writers: list[asyncio.Task[None]] = []
        self.is_writing = False

    async def manage(self, verb: str, snapshot: str, **arguments: Any) -> Any:
        return await manage(self.state, f"snapshot {verb}", name="v", snapshot=snapshot, **arguments)

    async def write(self, writer: int) -> None:
        await reattach(self.state, f"{HOST}{writer}")  # a restore may have changed the WWID
        session = await self.array.connect(f"{HOST}{writer}")
        history = self.history[writer]
        try:
            while self.is_writing:
                index = self.random.randrange(CHUNKS // WRITERS)
                stamp = next(self.stamps) * (self.random.random() < 0.9)
                history.append((*history[-1][:index], stamp, *history[-1][index + 1 :]))
                lba = (index * WRITERS + writer) * CHUNK_BYTES // 512
                if stamp:
                    await execute(session, 0, write_cdb(lba, CHUNK_BYTES // 512), make_chunk(stamp))
                else:  # WRITE SAME with UNMAP
                    cdb = build_command("WRITE SAME(10)", lba=lba, blocks=CHUNK_BYTES // 512, unmap=True).cdb
                    await execute(session, 0, cdb, bytes(512))
                self.acknowledged[writer] = len(history) - 1
                self.counts["write"] += 1
                await asyncio.sleep(self.random.random() / 100)  # leaves some regions unchanged between snapshots
        finally:
            with suppress(SessionError):
                await session.logout()

    async def read(self, host: str, lun: int) -> list[Share]:
        await reattach(self.state, host)  # the LUN may have had another disk before a kill
        session = await self.array.connect(host)
        length = CHUNKS * CHUNK_BYTES
        try:
            data = await execute(session, lun, read_cdb(0, length // 512), length=length)
        finally:
            with suppress(SessionError):
                await session.logout()
        stamps = [int.from_bytes(data[at : at + 8]) for at in range(0, length, CHUNK_BYTES)]
        assert data == b"".join(map(make_chunk, stamps))
        return [tuple(stamps[writer::WRITERS]) for writer in range(WRITERS)]

    async def read_snapshot(self, name: str) -> list[Share]:
        image = await self.read(BACKUP, (await self.manage("export", name, host=BACKUP))["luns"][0]["lun"])
        await self.manage("unexport", name)
        self.counts["comparison"] += 1
        return image

    def is_possible(self, image: list[Share], since: list[int]) -> bool:
        return all(share in history[start:] for share, history, start in zip(image, self.history, since, strict=True))

    async def learn_snapshot(self, name: str, since: list[int]) -> None:
        self.snapshots[name] = await self.read_snapshot(name)
        assert self.is_possible(self.snapshots[name], since)

    def set_volume(self, image: list[Share]) -> None:
        self.history = [[share] for share in image]
        self.acknowledged = [0] * WRITERS

    async def operate(self) -> None:
        if not self.is_writing:
            self.writers = [asyncio.create_task(self.write(each)) for each in range(WRITERS)]
            self.is_writing = True
        verb = self.random.choice(
            ["create"] * (len(self.snapshots) < 5) * 2 + ["delete", "restore"] * bool(self.snapshots)
        )
        name = f"s{next(self.stamps)}" if verb == "create" else self.random.choice(list(self.snapshots))
        if verb == "restore":
            self.is_writing = False
            await asyncio.gather(*self.writers)
        self.pending = verb, name, (since := list(self.acknowledged))
        await self.manage(verb, name, force=True)
        if verb == "create":
            await self.learn_snapshot(name, since)
        elif verb == "delete":
            del self.snapshots[name]
        else:
            self.set_volume(self.snapshots[name])
            assert await self.read(HOST, 0) == self.snapshots[name]
        self.pending = None
        self.counts[verb] += 1

    async def run_until_killed(self) -> None:
        async def operate_forever() -> None:
            while True:
                await self.operate()

        operator = asyncio.create_task(operate_forever())
        wanted = self.counts["create"] + 2
        while self.counts["create"] < wanted and not operator.done():
            await asyncio.wait([operator], timeout=0.01)
        await asyncio.wait([operator], timeout=self.random.random() / 2)
        assert not operator.done(), operator.result()
        await self.array.kill()
        await asyncio.wait([operator])  # it may still start writers
        for result in await asyncio.gather(operator, *self.writers, return_exceptions=True):
            assert result is None or isinstance(result, SessionError | OSError | Unreachable), result
        self.is_writing = False

    async def has_no_restore(self) -> bool:
        return all(each["state"] != "restoring" for each in (await manage(self.state, "snapshot list"))["snapshots"])

    async def check(self) -> None:
        """Compare the volume and every snapshot with the model, and settle the operation that the kill interrupted."""
        verb, name, since = self.pending or ("none", "", [])
        self.counts[f"kill during {verb}"] += 1
        await wait_until(self.has_no_restore, what="the end of the restore")
        image = await self.read(HOST, 0)
        assert self.is_possible(image, self.acknowledged) or (verb == "restore" and image == self.snapshots[name])
        listed = (await manage(self.state, "snapshot list"))["snapshots"]
        states = {each["snapshot"]: each["state"] for each in listed if each["state"] not in ("deleting", "creating")}
        if verb == "create" and name in states:
            await self.learn_snapshot(name, since)
        elif verb == "delete" and name not in states:
            del self.snapshots[name]
        assert states == dict.fromkeys(self.snapshots, "valid")
        for each, expected in self.snapshots.items():
            assert await self.read_snapshot(each) == expected
        self.set_volume(image)
        self.pending = None


@pytest.mark.slow
async def test_snapshots_match_a_model_across_kills(tmp_path: Path) -> None:
    seed = int(os.environ.get("PAIRVOL_SNAPSHOT_SEED", random.getrandbits(32)))
    print("seed", seed)
    campaign = Campaign(tmp_path, seed)
    try:
        await campaign.array.start()
        for _ in range(int(os.environ.get("PAIRVOL_SNAPSHOT_KILLS", "2"))):
            await campaign.run_until_killed()
            await campaign.array.start()
            await campaign.check()
    finally:
        await campaign.array.stop()
    print(dict(campaign.counts))
    assert "Traceback" not in campaign.array.log
