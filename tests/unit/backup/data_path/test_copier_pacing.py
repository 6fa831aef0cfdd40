"""The pacing and the speed of a ``Copier``."""

import asyncio

import pytest

from target.backup.data_path import copier
from target.backup.data_path.copier import Copier, select_all
from target.replication.replica.throttle import Throttle
from target.runtime.host_load import HostLoad
from target.runtime.pacer import PacedJob, Pacer
from tests.support.fake_disk import FakeDisk
from tests.support.vault_bench import as_image

SIZE_BYTES = 1 << 20


async def test_batches_wait_for_the_pacer_and_the_speed_includes_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "BATCH_REGIONS", 1)
    now = [1000.0]

    async def sleep(seconds: float) -> None:
        now[0] += seconds
        await asyncio.sleep(0)

    pacing = PacedJob(Pacer(HostLoad(lambda: False), lambda: now[0], sleep), has_busy_peer=lambda: True)
    paced = Copier(Throttle(0, lambda: now[0], sleep), pacing)
    await paced.copy(as_image(FakeDisk(SIZE_BYTES)), as_image(FakeDisk(SIZE_BYTES)), select_all(SIZE_BYTES))
    assert now[0] > 1000
    assert paced.measure_speed() == int(paced.done_bytes / (now[0] - 1000))
