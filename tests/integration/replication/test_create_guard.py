"""``pairvol cci paircreate`` does not overwrite a volume that has data or hosts, unless it is given ``--overwrite``."""

from pathlib import Path

import pytest

from storage_model.pair.states import PairState
from target.replication.resync.data_scan import MAX_SCAN_BYTES
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.operated_array import BLOCK

RECORD = b"precious".ljust(BLOCK, b".")


@pytest.mark.slow
async def test_create_refuses_a_target_with_data_or_hosts(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("log", group="db"), PairSpec("data", group="db")]) as arrays:
        a = arrays.a
        b = arrays.b

        async def refusal(port: int, *arguments: str) -> str:
            status, _, error = await cli(port, "cci", "paircreate", *arguments)
            assert status == 228
            return error

        await a.write(1, 7, RECORD)
        for port, options in ((b.port, ("db",)), (a.port, ("data", "-vr")), (b.port, ("data", "--no-copy"))):
            assert "to copy in the other direction" in await refusal(port, *options)
        await b.read(1, 0)
        assert "hosts are using the volume" in await refusal(a.port, "data")
        await b.write(1, 9, RECORD)
        assert "to discard that data, add --overwrite" in await refusal(a.port, "db")
        assert (await a.status(0)).state is PairState.SMPL

        assert (await cli(a.port, "cci", "paircreate", "log"))[0] == 0, (
            "a session that has not used the volume is no obstacle"
        )
        assert (await cli(a.port, "cci", "paircreate", "data", "--overwrite", "--wait"))[0] == 0
        assert arrays.equal(1) and a.file("data")[7 * BLOCK : 8 * BLOCK] == RECORD


@pytest.mark.slow
@pytest.mark.parametrize(
    ("allocated_bytes", "reason"), [(64 << 20, "has data"), (MAX_SCAN_BYTES + BLOCK, "too large to check")]
)
async def test_create_refuses_a_target_with_data_between_the_samples(
    tmp_path: Path, allocated_bytes: int, reason: str
) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="512MiB")]) as arrays:
        with (arrays.b.state / "data.vol").open("r+b") as file:
            file.write(bytes(allocated_bytes))
            file.seek((8 << 20) + (128 << 10))
            file.write(RECORD)
        status, _, error = await cli(arrays.a.port, "cci", "paircreate", "data")
        assert status == 228 and reason in error and "add --overwrite" in error
        assert (await cli(arrays.a.port, "cci", "paircreate", "data", "--overwrite"))[0] == 0
