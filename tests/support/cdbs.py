"""The CDBs that many tests need as bytes, for a session or a task. A ``Device`` takes the command's name instead."""

from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction

TEST_UNIT_READY = build_command("TEST UNIT READY").cdb
READ_CAPACITY_10 = build_command("READ CAPACITY(10)").cdb
SYNCHRONIZE_CACHE = build_command("SYNCHRONIZE CACHE(10)").cdb
RESERVE_6 = build_command("RESERVE(6)").cdb
RELEASE_6 = build_command("RELEASE(6)").cdb
RESERVE_10 = build_command("RESERVE(10)").cdb
RELEASE_10 = build_command("RELEASE(10)").cdb


def read_cdb(lba: int, blocks: int = 1, *, fua: bool = False) -> bytes:
    return build_command("READ(10)", lba=lba, blocks=blocks, fua=fua).cdb


def write_cdb(lba: int, blocks: int = 1, *, fua: bool = False) -> bytes:
    return build_command("WRITE(10)", lba=lba, blocks=blocks, fua=fua).cdb


def pr_in_cdb(action: PrInAction, length_bytes: int) -> bytes:
    return build_command(f"PERSISTENT RESERVE IN/{action.name}", read=length_bytes).cdb


def pr_out_cdb(action: int, scope_and_type: int = 0, length_bytes: int = 24) -> bytes:
    """Return the CDB for a parameter list of ``length_bytes``, which the caller encodes."""
    name = f"PERSISTENT RESERVE OUT/{PrOutAction(action).name}"
    scope, pr_type = divmod(scope_and_type, 16)
    return build_command(name, scope=scope, pr_type=pr_type, write=bytes(length_bytes)).cdb
