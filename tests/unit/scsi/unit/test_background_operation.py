"""SANITIZE in the background: checkpoints, resumption after a restart, and rejection on paired volumes."""

from pathlib import Path

import pytest

from storage_model.pair.states import PairRole
from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_sense import decode_sense
from target.scsi.unit import background_operation
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation
from target.state.metadata_store import MetadataStore
from target.state.sanitize_store import SanitizeStore
from target.testing.harness.waiting import wait_until
from tests.conformance.scsi.sanitize_bench import READ_ONE, SIZE, STEPS, SanitizeBench
from tests.support.fake_pair import FakePair

STEP = 1 << 20
VOLUME_ID = "0123456789abcdef" * 2
OTHER_VOLUME_ID = "fedcba9876543210" * 2
"""The volume IDs of two backing stores."""


@pytest.fixture
async def unit(monkeypatch: pytest.MonkeyPatch) -> SanitizeBench:
    """A filled logical unit that saves a checkpoint every two steps."""
    monkeypatch.setattr(background_operation, "CHECKPOINT_BYTES", 2 * STEP)
    return await SanitizeBench().fill()


async def three_steps(unit: SanitizeBench) -> None:
    """Run an overwrite until three steps are written and two are checkpointed. The fourth has not begun."""
    await unit.overwrite()
    unit.steps.allow(2)
    await wait_until(lambda: len(unit.store.saved) == 2, within=5, what="the checkpoint")
    await unit.at_step()


async def test_volume_is_flushed_before_each_checkpoint(unit: SanitizeBench) -> None:
    order = []
    save = unit.store.save

    async def flush() -> None:
        order.append("flush")

    async def recording_save(operation: MediumOperation | None) -> None:
        order.append("end" if operation is None else str(operation.done_bytes // STEP))
        await save(operation)

    unit.bench.volume.flush = flush  # type: ignore[method-assign]
    unit.store.save = recording_save  # type: ignore[method-assign]
    unit.steps.allow(STEPS)
    await unit.overwrite(immed=False)
    assert order == ["0", "flush", "2", "flush", "4", "end"]


async def test_stopped_operation_resumes_from_the_last_checkpoint(unit: SanitizeBench) -> None:
    await three_steps(unit)
    assert unit.lu.operation is not None
    await unit.lu.operation.stop()
    kept = unit.store.current
    assert kept is not None and kept.done_bytes == 2 * STEP
    await unit.bench.volume.write(0, b"not again" * 512)
    again = BackgroundOperation(unit.lu, kept)
    again.resume()
    assert str(decode_sense((await unit.bench.run(READ_ONE)).sense)) == "2h 04h/1Bh"
    unit.steps.allow(2)
    await unit.done()
    content = await unit.content()
    assert content[:9] == b"not again" and content[2 * STEP :] == b"\xaa" * (SIZE - 2 * STEP)
    assert unit.store.current is None


async def test_stop_ends_the_task_and_the_unit_stays_inaccessible(unit: SanitizeBench) -> None:
    await unit.overwrite()
    await unit.at_step()
    operation = unit.lu.operation
    assert operation is not None and operation.is_running
    await operation.stop()
    assert not operation.is_running
    await operation.stop()
    assert not unit.lu.is_accessible, "an unfinished operation must keep the unit inaccessible"


async def test_failed_operation_stays_failed_after_resume(unit: SanitizeBench) -> None:
    failed = MediumOperation(EraseMethod.OVERWRITE, SIZE, b"x", has_failed=True)
    BackgroundOperation(unit.lu, failed).resume()
    assert str(decode_sense((await unit.bench.run(READ_ONE)).sense)) == "3h 31h/03h"
    assert await unit.content() == b"k" * SIZE


class Pair(FakePair):
    def __init__(self, role: PairRole, *, is_change_pending: bool = False) -> None:
        self.role = role
        self.is_change_pending = is_change_pending

    def status(self) -> Pair:
        return self


@pytest.mark.parametrize("role", [PairRole.P_VOL, PairRole.S_VOL])
@pytest.mark.parametrize("cdb", ["48 02", "04"])
async def test_sanitize_and_format_are_rejected_on_a_replica(unit: SanitizeBench, role: PairRole, cdb: str) -> None:
    """Whether the peer's replica would also be erased would depend on the state of the link."""
    unit.lu.set_volume(unit.lu.base_volume, Pair(role))
    assert str(await unit.bench.refused(cdb)) == "5h 20h/00h"
    assert unit.lu.operation is None and await unit.content() == b"k" * SIZE


@pytest.mark.parametrize("cdb", ["48 02", "04"])
async def test_sanitize_and_format_are_rejected_while_a_pair_is_being_created(unit: SanitizeBench, cdb: str) -> None:
    """The volume must not change after the array has prepared the new epoch."""
    unit.lu.set_volume(unit.lu.base_volume, Pair(PairRole.SMPL, is_change_pending=True))
    assert str(await unit.bench.refused(cdb)) == "2h 80h/13h"
    assert unit.lu.operation is None and await unit.content() == b"k" * SIZE


async def test_sanitize_is_accepted_in_smpl(unit: SanitizeBench) -> None:
    unit.lu.set_volume(unit.lu.base_volume, Pair(PairRole.SMPL))
    await unit.bench.good("48 02")


# ---- persistence in the metadata store


async def test_operation_resumes_after_a_restart(unit: SanitizeBench, tmp_path: Path) -> None:
    with MetadataStore(tmp_path / "metadata.sqlite", "30095") as store:
        operations = SanitizeStore(store, 1 << 30)
        operations.attach(unit.lu, "data", VOLUME_ID, "data.img")
        unit.lu.throttle = unit.steps
        await unit.overwrite(Overwrite(b"\x55", 2, invert=True), ause=True)
        await unit.at_step()
        await operations.detach(unit.lu)
    again = await SanitizeBench().fill()
    with MetadataStore(tmp_path / "metadata.sqlite", "30095") as store:
        operations = SanitizeStore(store, 1 << 30)
        other = SanitizeBench()
        operations.attach(other.lu, "data", OTHER_VOLUME_ID, "data.img")
        assert other.lu.is_accessible
        operations.attach(again.lu, "renamed", VOLUME_ID, "data.img")
        assert again.lu.operation is not None and not again.lu.is_accessible
        assert again.lu.operation.operation == MediumOperation(EraseMethod.OVERWRITE, SIZE, b"\x55", 2, True, True)
        operations.resume(again.lu)
        await again.done()
        assert await again.content() == b"\x55" * SIZE
        assert store.load_operations() == {}


async def test_operation_resumes_after_the_volume_is_removed_and_added_again(unit: SanitizeBench) -> None:
    with MetadataStore(None, "30095") as store:
        operations = SanitizeStore(store, 1 << 30)
        operations.attach(unit.lu, "data", VOLUME_ID, "data.img")
        unit.lu.throttle = unit.steps
        await unit.overwrite()
        await unit.at_step()
        await operations.detach(unit.lu)
        again = await SanitizeBench().fill()
        operations.attach(again.lu, "renamed", VOLUME_ID, "data.img")
        operations.resume(again.lu)
        await again.done()
        assert await again.content() == b"\xaa" * SIZE


async def test_operation_fails_without_writing_if_the_volume_has_shrunk() -> None:
    """The volume stays inaccessible, but intact, until the operator decides."""
    with MetadataStore(None, "30095") as store:
        unfinished = MediumOperation(EraseMethod.OVERWRITE, 2 * SIZE, b"x", allows_unrestricted_exit=True)
        await store.save_operation(VOLUME_ID, unfinished)
        operations = SanitizeStore(store, 1 << 30)
        unit = await SanitizeBench().fill()
        operations.attach(unit.lu, "data", VOLUME_ID, "data.img")
        operations.resume(unit.lu)
        assert str(decode_sense((await unit.bench.run(READ_ONE)).sense)) == "3h 31h/03h"
        await unit.bench.good("48 1f")
        assert await unit.content() == b"k" * SIZE


async def test_operation_is_not_resumed_on_a_volume_that_is_now_a_replica() -> None:
    """Resuming would destroy the data that has been copied to the volume since."""
    with MetadataStore(None, "30095") as store:
        unfinished = MediumOperation(EraseMethod.OVERWRITE, SIZE, b"x")
        await store.save_operation(VOLUME_ID, unfinished)
        unit = await SanitizeBench().fill()
        unit.lu.set_volume(unit.lu.base_volume, Pair(PairRole.S_VOL))
        operations = SanitizeStore(store, 1 << 30)
        operations.attach(unit.lu, "data", VOLUME_ID, "data.img")
        operations.resume(unit.lu)
        assert unit.lu.operation is not None and not unit.lu.operation.is_running
        assert str(decode_sense((await unit.bench.run(READ_ONE)).sense)) == "3h 31h/03h"
        assert await unit.content() == b"k" * SIZE


async def test_operation_is_not_resumed_on_another_volume_with_the_same_name() -> None:
    """Default names are positional: if a volume is dropped from the command line, the next one gets its name."""
    with MetadataStore(None, "30095") as store:
        unfinished = MediumOperation(EraseMethod.OVERWRITE, SIZE, b"x", allows_unrestricted_exit=True)
        await store.save_operation(VOLUME_ID, unfinished)
        unit = await SanitizeBench().fill()
        operations = SanitizeStore(store, 1 << 30)
        operations.attach(unit.lu, "volume0", OTHER_VOLUME_ID, "other.img")
        operations.resume(unit.lu)
        assert unit.lu.is_accessible and await unit.content() == b"k" * SIZE
        assert store.load_operations() == {VOLUME_ID: unfinished}, "the record is kept for the original volume"
