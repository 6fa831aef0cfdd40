"""Device profiles read the output of the real sg_inq, sg_vpd, hexdump and xxd."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.standards.scsi_pages import vpd_page
from target.emulator.device_profiles.dumps import read_dump

INQUIRY = bytes.fromhex("00 00 06 12 5b 10 00 02") + b"ACME    Array 9000      0100".ljust(88, b"\0")
SERIALS = [(b"123456789012" + b"ab cd 12 |# 3456" * 20)[:length] for length in (*range(1, 30), 300)]
"""Their last rows have each length, and ASCII columns that look like bytes, comments or the end of the column."""
PAGES = [vpd_page(0x80, serial) + vpd_page(0xB1, bytes(60)) for serial in SERIALS]
HEX_OPTIONS = ("-H", "-HH", "-HHH", "-HHHH")

type Dump = Callable[[str, bytes], str]


@pytest.fixture
def dump(require_tool: Callable[[str], str], tmp_path: Path) -> Dump:
    def run(command: str, data: bytes) -> str:
        program, *options = command.split()
        (tmp_path / "reply").write_bytes(data)
        return subprocess.check_output([require_tool(program), *options], cwd=tmp_path, text=True)

    return run


@pytest.mark.parametrize("option", HEX_OPTIONS)
def test_output_of_sg3_utils_gives_the_original_bytes(dump: Dump, option: str) -> None:
    assert read_dump(dump(f"sg_inq --inhex=reply --raw {option}", INQUIRY), "dump") == INQUIRY
    for data in PAGES:
        assert read_dump(dump(f"sg_vpd --inhex=reply --raw --all {option}", data), "dump") == data


@pytest.mark.parametrize("command", ["hexdump -C", "hexdump -Cv", "xxd", "xxd -a", "xxd -u -g1", "xxd -c8", "xxd -p"])
def test_output_of_a_dump_program_gives_the_original_bytes(dump: Dump, command: str) -> None:
    for data in (INQUIRY, *PAGES, *(vpd_page(0x80, serial) for serial in SERIALS)):
        assert read_dump(dump(f"{command} reply", data), "dump") == data


@pytest.mark.parametrize("command", ["hexdump", "hexdump -b", "xxd -e", "xxd -i", "od", "od -Ax -v -tx1", "od -Ax -vx"])
def test_other_form_is_rejected(dump: Dump, command: str) -> None:
    with pytest.raises(UserError, match="line 1: "):
        read_dump(dump(f"{command} reply", INQUIRY), "dump")


@pytest.mark.parametrize("command", ["sg_inq -H --raw --inhex=reply", "hexdump -C reply", "xxd reply"])
def test_output_with_collapsed_spaces_is_rejected(dump: Dump, command: str) -> None:
    lines = [" ".join(line.split()) for line in dump(command, INQUIRY).splitlines()]
    with pytest.raises(UserError, match="line 1: "):
        read_dump("\n".join(lines), "dump")
