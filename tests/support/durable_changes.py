"""Commands without FUA that change a volume, for the tests that each store makes them durable before GOOD."""

from initiator_shim.named_commands import build_command

_PAGE = 4096

CHANGES = (
    (build_command("WRITE(10)", lba=0, write=b"w" * 2 * _PAGE), b"w" * 2 * _PAGE),
    (build_command("WRITE SAME(16)", lba=0, blocks=8, write=b"s" * 512), b"s" * _PAGE + b"w" * _PAGE),
    (build_command("UNMAP", lba=0, blocks=8), bytes(_PAGE) + b"w" * _PAGE),
    (build_command("WRITE SAME(16)", lba=8, blocks=8, write=bytes(512)), bytes(2 * _PAGE)),
)
"""Each command, in order, with the data at the start of the volume after it. Blocks have 512 bytes."""
