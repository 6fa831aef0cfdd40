"""A change of ``copy_priority`` during a resync. berlin runs in this process, so that its pacer's clock can stop."""

from pathlib import Path

import pytest

from target.assembly.config_source import ConfigSource
from target.assembly.running_array import running_array
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.backups import SECONDS, SIZE_BYTES, read_all, scribble
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.sample("none")

SETTING = '[array]\ncopy_priority = "{}"\n'


async def test_reload_with_high_priority_releases_a_resync_that_yields_to_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    paris = ManagedSite(tmp_path, "paris")
    token = berlin.init()
    file = berlin.use_file(SETTING.format("low"))
    source = ConfigSource(config_file=str(file), state_dir=str(berlin.state))
    async with running_array(source, source.build()) as started:
        await paris.join(token)
        async with running(paris):
            await paris.until_linked()
            await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode="active/passive")
            await berlin.manage("pair split", name="db")
            await scribble(berlin, "db", 0, SIZE_BYTES)

            pacer = started.array.volumes.pacer
            monkeypatch.setattr(pacer.hosts, "is_busy", lambda now: True)
            monkeypatch.setattr(pacer, "clock", lambda: 0.0)  # the turn of a paced step never comes
            await berlin.manage("pair resync", name="db")
            await wait_until(lambda: pacer.waiting_jobs, within=SECONDS, what="a resync that yields")

            file.write_text(SETTING.format("high"))
            reloaded = await berlin.cli("config", "reload")
            assert reloaded.output == '[array]: copy_priority: "low" -> "high"\nberlin: configuration reloaded\n'
            assert not (await berlin.manage("pair wait", name="db", timeout=SECONDS))["problem"]
            assert await read_all(paris, "db") == await read_all(berlin, "db")

            assert (await berlin.manage("config show"))["array"]["copy_priority"] == "high"
            assert (await paris.manage("config show"))["array"]["copy_priority"] == "normal"
            assert "To use a new file, restart the array" in (await paris.cli("config", "reload")).output
