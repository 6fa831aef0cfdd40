"""Volume options on the command line and in the configuration file, and their effect as hosts see it."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_sense import decode_sense
from tests.support.array_process import running_array
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb

pytestmark = pytest.mark.sample("none")

ANY = ("--portal", "127.0.0.1:0")
MIB = 1 << 20
READ_CAPACITY_16 = build_command("READ CAPACITY(16)", read=32).cdb
UNMAP_FIRST = build_command("UNMAP", parameter_list_length=24).cdb
EJECT = build_command("START STOP UNIT", loej=True).cdb
LOAD = build_command("START STOP UNIT", loej=True, start=True).cdb


@pytest.mark.sample("all")
async def test_full_volume_allocates_space_and_thin_volume_frees_it(tmp_path: Path) -> None:
    thin = tmp_path / "thin.img"
    full = tmp_path / "full.img"
    arguments = ("--volume", f"1MiB,file={thin}", "--volume", f"1MiB,file={full},full")
    parameters = unmap_parameter_list([(0, 8)])
    async with running_array(tmp_path, *ANY, *arguments) as array:
        assert (thin.stat().st_blocks, full.stat().st_blocks * 512 >= MIB) == (0, True)
        session = await array.connect()
        await session.execute(1, TEST_UNIT_READY)
        for lun in (0, 1):
            assert (await session.execute(lun, write_cdb(0, 8), b"d" * 4096)).status == 0
        assert (await session.execute(0, READ_CAPACITY_16, b"", 32)).data_in[14] == 0xC0
        assert (await session.execute(1, READ_CAPACITY_16, b"", 32)).data_in[14] == 0
        assert (await session.execute(0, UNMAP_FIRST, parameters)).status == 0
        refused = await session.execute(1, UNMAP_FIRST, parameters)
        assert decode_sense(refused.sense).asc_ascq == 0x2000
        assert (await session.execute(0, read_cdb(0, 8), b"", 4096)).data_in == bytes(4096)
        assert (await session.execute(1, read_cdb(0, 8), b"", 4096)).data_in == b"d" * 4096
        await session.logout()
        # The stop adds an extended attribute, which can take a block.
        assert (thin.stat().st_blocks, full.stat().st_blocks * 512 >= MIB) == (0, True)


@pytest.mark.slow
async def test_a_write_protected_file_is_served_by_several_arrays(tmp_path: Path) -> None:
    image = tmp_path / "a.iso"
    image.write_bytes(b"i" * MIB)
    image.chmod(0o444)
    async with AsyncExitStack() as stack:
        for name in ("one", "two"):
            arguments = (*ANY, "--volume", f"file={image},write-protected,removable")
            array = await stack.enter_async_context(running_array(tmp_path, *arguments, name=name))
            session = await array.connect()
            assert (await session.execute(0, *build_command("INQUIRY", read=96))).data_in[1] == 0x80
            assert (await session.execute(0, read_cdb(0, 8), b"", 4096)).data_in == b"i" * 4096
            refused = decode_sense((await session.execute(0, write_cdb(0, 8), bytes(4096))).sense)
            assert (refused.sense_key, refused.asc_ascq) == (0x7, 0x2700)
            assert (await session.execute(0, EJECT)).status == 0
            assert decode_sense((await session.execute(0, read_cdb(0, 8), b"", 4096)).sense).asc_ascq == 0x3A00
            assert (await session.execute(0, LOAD)).status == 0
            assert (await session.execute(0, read_cdb(0, 8), b"", 4096)).data_in == b"i" * 4096
            await session.logout()
    assert image.read_bytes() == b"i" * MIB


async def test_volume_options_in_a_configuration_file_take_effect(tmp_path: Path) -> None:
    (tmp_path / "array.toml").write_text(
        """
[array]
portals = ["127.0.0.1:0"]
state_dir = "state"
[[volumes]]
name = "full"
size = "1MiB"
file = "full.img"
provisioning = "full"
block = 4096
[[volumes]]
name = "aligned"
size = "1MiB"
physical = 4096
write_protected = true
memory = true
"""
    )
    arguments = ("--config", str(tmp_path / "array.toml"), "--state-dir", str(tmp_path / "state"))
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        await session.execute(1, TEST_UNIT_READY)
        capacity = (await session.execute(0, READ_CAPACITY_16, b"", 32)).data_in
        assert (int.from_bytes(capacity[8:12], "big"), capacity[13], capacity[14]) == (4096, 0, 0)
        capacity = (await session.execute(1, READ_CAPACITY_16, b"", 32)).data_in
        assert (int.from_bytes(capacity[8:12], "big"), capacity[13], capacity[14]) == (512, 3, 0xC0)
        refused = await session.execute(1, write_cdb(0, 8), bytes(4096))
        assert decode_sense(refused.sense).asc_ascq == 0x2700
        await session.logout()
    assert (tmp_path / "state" / "full.img").stat().st_blocks * 512 >= MIB
