"""Device profiles read the output of the real od, hexdump and xxd."""

import subprocess
from collections.abc import Callable

import pytest

from storage_model.errors import UserError
from storage_model.standards.scsi_pages import vpd_page
from target.emulator.device_profiles.replies import read_reply

REPLIES = {
    "inquiry": bytes.fromhex("00 00 06 12 5b 10 00 02") + b"ACME    Array 9000      0100".ljust(88, b"\0"),
    "capacity": bytes.fromhex("00000000 0001ffff 00001000 0000c000").ljust(32, b"\0"),
    "vpd": vpd_page(0xB1, b"\0\1".ljust(60, b"\0")) + vpd_page(0x80, b"SN 12 34 AB 300"),
    "mode": bytes.fromhex("001a0010 00000000 081204").ljust(28, b"\0"),
}
COMMANDS = [
    *("od", "od -b", "od -x", "od -tx1", "od -tx1z", "od -Ax -tx1", "od -Ad -tx1", "od -An -v -tx1", "od -tx4"),
    *("od -v -w8 -Ax -tx2z", "od -x --endian=big", "od -tx1c", "od -bc", "od -tx1a"),
    *("hexdump", "hexdump -C", "hexdump -Cv", "hexdump -x", "hexdump -b"),
    *("xxd", "xxd -a", "xxd -u -g1", "xxd -g4", "xxd -e", "xxd -c8", "xxd -c32", "xxd -p", "xxd -i"),
]


@pytest.mark.parametrize("command", COMMANDS)
def test_output_gives_the_original_bytes(require_tool: Callable[[str], str], command: str) -> None:
    program, *options = command.split()
    for key, data in REPLIES.items():
        output = subprocess.run([require_tool(program), *options], input=data, capture_output=True, check=True).stdout
        reply = read_reply(key, f"$ {command} reply\n{output.decode()}$ ", command)
        start = 2 if key == "mode" else 0  # the MODE DATA LENGTH is not kept
        assert (reply.data[start:], reply.repairs) == (data[start:], ()), output.decode()


@pytest.mark.parametrize("command", ["od -c", "od -An -c", "od -a", "hexdump -c"])
def test_characters_are_refused_as_such(require_tool: Callable[[str], str], command: str) -> None:
    program, *options = command.split()
    for key, data in REPLIES.items():
        output = subprocess.run([require_tool(program), *options], input=data, capture_output=True, check=True).stdout
        with pytest.raises(UserError, match="shows bytes as characters"):
            read_reply(key, output.decode(), command)
