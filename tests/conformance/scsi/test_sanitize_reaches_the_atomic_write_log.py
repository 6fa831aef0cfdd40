"""SANITIZE also erases the copies of user data in the atomic write journal (SBC-3 4.11)."""

from storage_model.standards.scsi_sanitize import Overwrite
from tests.conformance.scsi.sanitize_bench import STEPS, SanitizeBench


async def test_sanitize_erases_the_atomic_write_journal(monkeypatch):
    unit = SanitizeBench()
    erased = []

    async def erase_journal():
        erased.append("log")

    monkeypatch.setattr(unit.bench.volume, "erase_atomic_journal", erase_journal)
    unit.steps.allow(STEPS)
    assert not (await unit.overwrite(Overwrite(b"\0"), immed=False)).status
    assert erased == ["log"]
