"""An attacker who has the vault's token must not make the existing recovery points unusable."""

import resource
from contextlib import suppress
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.token import VaultToken
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import BEGIN, COMMIT, MAX_VOLUME_BYTES, BeginRequest, PointRequest, VolumeShape
from tests.support.backups import SIZE_BYTES, read_all, running_installation, scribble

_DESCRIPTORS = 80


async def flood(vault: VaultClient) -> None:
    for name in map("flood{}".format, range(_DESCRIPTORS)):
        begun = await vault.call(BEGIN, BeginRequest(name, "x", 1, (VolumeShape("v", 4096, 512),), {}))
        await vault.call(COMMIT, PointRequest(name, begun.id))


@pytest.mark.slow
async def test_point_is_promoted_after_absurd_volumes_and_a_flood_of_backups(tmp_path: Path) -> None:
    async with running_installation(tmp_path) as installation:
        berlin = installation.sites.berlin
        oslo = installation.oslo
        await scribble(berlin, "db")
        data = await read_all(berlin, "db", "log")
        _ = await installation.add_backup()
        resource.prlimit(oslo.process.pid, resource.RLIMIT_NOFILE, (_DESCRIPTORS, _DESCRIPTORS))
        with VaultClient(VaultToken.decode(installation.token)) as vault:
            for size_bytes, block in [(SIZE_BYTES + 1, 512), (1, 512), (512, 0), (512, -1), (MAX_VOLUME_BYTES, 512)]:
                with suppress(UserError):
                    await vault.call(BEGIN, BeginRequest("shop", "x", 1, (VolumeShape("db", size_bytes, block),), {}))
            await flood(vault)  # a point keeps no file open
        await oslo.manage("backup promote", name="shop", new_name="drill")
        await oslo.kill()
        await oslo.start()
        await oslo.manage("backup promote", name="shop")
        assert await read_all(oslo, "db", "log") == data
        assert "Traceback" not in oslo.log
