"""The advice in errors and results, followed on two array processes."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.slow


@pytest.fixture
async def berlin(tmp_path: Path) -> AsyncIterator[ManagedSite]:
    async with ManagedSites(tmp_path) as sites:
        yield sites.berlin


async def succeed(site: ManagedSite, line: str) -> str:
    status, output, error = await site.cli(*line.split())
    assert status == 0, error
    return output


async def refuse(site: ManagedSite, line: str) -> str:
    status, _, error = await site.cli(*line.split())
    assert status == 2, error
    return error


async def test_fence_with_another_mode_advises_replacing_the_mode(berlin: ManagedSite) -> None:
    for command in ("volume add db 1M --fence data", "volume set db --fence data"):
        error = await refuse(berlin, f"{command} --active-active")
        assert "--fence data does not apply to active/active volumes; give --active-passive as the only mode" in error
        await succeed(berlin, f"{command} --active-passive")


async def test_malformed_address_is_named(berlin: ManagedSite) -> None:
    for command, value in (
        ("volume add db --nbd", "192.0.2.7:10809"),
        ("volume add db --rbd", "disk"),
        ("site set --portal 127.0.0.1", "127.0.0.2:99999"),
        ("site set --portal 127.0.0.1", "127.0.0.2:0"),
    ):
        assert repr(value) in await refuse(berlin, f"{command} {value}")


async def test_snapshot_at_the_peer_advises_site_option_if_that_works(berlin: ManagedSite) -> None:
    await succeed(berlin, "volume add db 1M --active-passive")
    await succeed(berlin, "host add iqn.2026-11.org.example:backup")
    await succeed(berlin, "snapshot create db one --site paris")
    for line in ("snapshot restore db one", "snapshot restore db one --site paris"):
        assert "run the command there: give -a the state directory of paris" in await refuse(berlin, line)
    for command in ("export db one --host backup", "unexport db one", "delete db one --force"):
        assert "repeat the command with --site paris" in await refuse(berlin, f"snapshot {command}")
        await succeed(berlin, f"snapshot {command} --site paris")


async def test_short_name_selects_a_host_unless_it_is_ambiguous(berlin: ManagedSite) -> None:
    first = "iqn.2026-11.org.example:node"
    second = "iqn.2026-11.com.example:node"
    await succeed(berlin, f"host add {first}")
    assert f"host {first}, near paris" in await succeed(berlin, "host set node --near paris")
    assert "selected as 'node'" in await succeed(berlin, f"events {first}")
    await succeed(berlin, f"host add {second}")
    assert f"node is ambiguous; give one of {second}, {first}" in await refuse(berlin, "host remove node")
    await succeed(berlin, f"host remove {first}")
    assert second in await succeed(berlin, "host remove node")


async def test_active_passive_volume_reports_the_end_of_its_copy(berlin: ManagedSite) -> None:
    assert "in sync" not in await succeed(berlin, "volume add db 1M --local")
    assert "\nin sync: both sites have all data\n" in await succeed(berlin, "volume set db --active-passive")


async def test_active_passive_group_without_automatic_failover_says_how_to_get_it(berlin: ManagedSite) -> None:
    note = "note: group shop does not fail over by itself; to change that, run pairvol "
    added = await succeed(berlin, "volume add db 1M --active-passive --group shop")
    await succeed(berlin, "volume add logs 1M --local")
    assert note in await succeed(berlin, "volume set logs --active-passive --group shop")

    assert "automatic failover" in await succeed(berlin, added.partition(note)[2].strip())
    assert "does not fail over" not in await succeed(berlin, "volume add wal 1M --active-passive --group shop")


async def test_command_that_lacks_force_is_recorded_as_refused(berlin: ManagedSite) -> None:
    await succeed(berlin, "volume add db 1M --local")
    await succeed(berlin, "snapshot create db one")
    await refuse(berlin, "snapshot restore db one")
    assert ": refused: nothing was changed" in await succeed(berlin, "events db")
