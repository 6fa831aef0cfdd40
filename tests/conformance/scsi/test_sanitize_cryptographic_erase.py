"""SANITIZE, service action CRYPTOGRAPHIC ERASE, on an encrypted LU (SBC-3 5.24.2.4)."""

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.volume import MediumFailure
from target.volumes.encrypted_volume import EncryptedVolume, MemoryKey
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK
from tests.conformance.scsi.sanitize_bench import READ_ONE, SIZE, SanitizeBench

ERASE = "48 03"


@pytest.fixture
def unit():
    return SanitizeBench(EncryptedVolume(MemoryVolume(SIZE, BLOCK), MemoryKey()))


async def test_erased_data_is_unrecoverable(unit):
    """WACEREQ 01b: reads succeed but return unrelated data."""
    await unit.bench.good("2a 00 00000000 00 0001", b"k" * 512)
    assert await unit.bench.good(READ_ONE) == b"k" * 512
    await unit.bench.good(ERASE)
    noise = await unit.bench.good(READ_ONE)
    assert len(set(noise)) > 100
    assert (await unit.bench.good("12 01 b1 00 ff 00"))[7] & 0x30 == 0x10


async def test_parameter_list_is_rejected(unit):
    sense = await unit.bench.refused("48 03 0000000000 0008", bytes(8))
    assert (str(sense), sense.field_pointer) == ("5h 24h/00h", 7)


async def test_failed_key_replacement_fails_the_sanitize(unit):
    async def fails():
        raise MediumFailure("the key cannot be replaced")

    unit.lu.volume.replace_key = fails
    assert str(await unit.bench.refused(ERASE)) == "3h 31h/03h"
    assert str(await unit.bench.refused(READ_ONE)) == "3h 31h/03h"


async def test_unencrypted_lu_does_not_support_cryptographic_erase():
    unit = await SanitizeBench().fill()
    assert str(await unit.bench.refused(ERASE)) == "5h 24h/00h"
    assert (await unit.bench.good("a3 0c 02 48 0003 000000ff 00 00"))[1] & 0x07 == 0x01
    assert (await unit.bench.good("12 01 b1 00 ff 00"))[7] & 0x30 == 0x00


async def test_encrypted_lu_reports_support_for_cryptographic_erase(unit):
    assert (await unit.bench.good("a3 0c 02 48 0003 000000ff 00 00"))[1] & 0x07 == 0x03


async def test_cryptographic_erase_of_write_protected_lu_is_rejected():
    encrypted = EncryptedVolume(MemoryVolume(SIZE, BLOCK), MemoryKey())
    unit = SanitizeBench(encrypted, write_protected=True)
    assert str(decode_sense((await unit.bench.run(ERASE)).sense)) == "7h 27h/00h"
