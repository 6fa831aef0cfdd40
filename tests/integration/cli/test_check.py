"""``pairvol config check`` refuses what a start would refuse or leave offline, and changes nothing."""

import asyncio
import socket
from pathlib import Path

import pytest

from target.cli.main import main
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites

pytestmark = pytest.mark.sample("none")


def snapshot(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}


async def test_check_refuses_what_a_start_refuses(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def check(text: str, *options: str) -> str:
        """Return the error message, or "" if the configuration is accepted."""
        (file := tmp_path / "edited.toml").write_text(text)
        status = await asyncio.to_thread(main, ["config", "check", "--config", str(file), *options])
        error = capsys.readouterr().err
        assert status == (2 if error else 0) and error.count("\n") <= 1
        return error

    async with HandWrittenSites(tmp_path, [PairSpec("data0", "2MiB")]) as arrays:
        await arrays.create()
        good = arrays.b.config.read_text()
        state = arrays.b.state
        assert await check(good) == "", "the running array's own ports and files are not in the way"
        assert "has no data0" in await check(good[: good.index("[[pairs]]")])
    before = snapshot(state)
    new_volume = '[[volumes]]\nname = "x"\nlun = 9\nldev = 9\n'
    assert await check(good + new_volume + 'size = "1MiB"\n') == ""
    assert "was created with 2097152" in await check(good.replace("2MiB", "1MiB"))
    assert "belongs to array 30096" in await check(good.replace('"30096"', '"30097"'))
    assert "no such directory" in await check(good + new_volume + 'size = "1MiB"\nfile = "/nowhere/x.img"\n')
    assert "no such file" in await check(good + new_volume + 'file = "x.img"\n')
    assert "free space" in await check(good + new_volume + 'size = "1PiB"\nprovisioning = "full"\n')
    assert "cannot listen" in await check(good, "--portal", "192.0.2.1:3260", "--access", "initiator=*")
    assert "--trace" in await check(good, "--trace", "/nowhere/x.pcapng")
    with socket.create_server(arrays.b.address):
        assert "already in use" in await check(good)
    assert snapshot(state) == before
    (state / "data0.vol").unlink()
    assert "is missing" in await check(good)
    state.chmod(0o777)
    assert "writable by other users" in await check(good)
