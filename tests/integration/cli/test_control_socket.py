"""``pairvol-array --reload``: a reload through the control socket, whose exit status is the result."""

import asyncio
import json
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.cli import control_socket
from target.cli.control_socket import send_command, serving_commands
from tests.support.array_command import assert_user_error, run
from tests.support.array_process import running_array
from tests.support.array_reload import ARRAY, VOLUME, Served

ONE_VOLUME = ARRAY + VOLUME.format(0, 1)


@pytest.fixture
def path() -> Iterator[str]:
    """A socket path outside ``tmp_path``, which can exceed the limit of 107 bytes."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        yield f"{directory}/control"


@pytest.fixture
async def served(tmp_path: Path, path: str) -> AsyncIterator[Served]:
    (config := tmp_path / "array.toml").write_text(ONE_VOLUME)
    arguments = "--config", str(config), "--state-dir", str(tmp_path), "--control-socket", path
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        yield Served(array, config, session)
        await session.logout()
    assert not Path(path).exists()


async def succeed() -> None:
    return None


async def test_accepted_reload_is_in_force_when_the_command_returns(served: Served, path: str) -> None:
    served.config.write_text(ARRAY + VOLUME.format(0, 2))
    result = run("--reload", "--control-socket", path)
    assert (result.returncode, result.stdout, result.stderr) == (0, "configuration reloaded\n", "")
    assert await served.sense(0) == "6 2a09"
    assert await served.capacity(0) == 2 << 20
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 3)), "SIGHUP works beside the socket"


async def test_refused_reload_fails_with_the_reason_and_changes_nothing(served: Served, path: str) -> None:
    grown = ARRAY + VOLUME.format(0, 2)
    for text, reason in (
        ("[array", "not TOML"),
        (grown + '[http]\nlisten = "127.0.0.1:0"', "[http] cannot change"),
        (grown + '[[volumes]]\nname = "v1"\nfile = "/dev/null"', "/dev/null"),
    ):
        served.config.write_text(text)
        assert_user_error(["--reload", "--control-socket", path], "configuration not reloaded", reason)
        assert await served.capacity(0) == 1 << 20


def test_reload_without_an_array_or_with_other_options_is_an_error(path: str) -> None:
    assert_user_error(["--reload", "--control-socket", path], path, "check that the array is running")
    assert_user_error(["--reload"], "requires --control-socket")
    assert_user_error(["--reload", "--control-socket", path, "--config", "other.toml"], "takes only --control-socket")


async def test_reply_is_sent_only_after_the_command_has_completed(path: str) -> None:
    started, release = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        started.set()
        await release.wait()
        return "late failure"

    async with serving_commands(path, {"reload": slow}), asyncio.timeout(60):
        client = asyncio.create_task(asyncio.to_thread(send_command, path, "reload"))
        await started.wait()
        release.set()
        with pytest.raises(UserError, match=r"^late failure$"):
            await client


async def test_array_that_stops_during_a_command_fails_the_client(path: str) -> None:
    started = asyncio.Event()

    async def endless() -> None:
        started.set()
        await asyncio.Event().wait()

    async with serving_commands(path, {"reload": endless}), asyncio.timeout(60):
        client = asyncio.create_task(asyncio.to_thread(send_command, path, "reload"))
        await started.wait()
    with pytest.raises(UserError, match="no valid reply"):
        await client


@pytest.mark.parametrize("line", [b"", b"reload\n", b"[]\n", b'{"command": "halt"}\n', b"\xff\n", b"[" * 4096])
async def test_invalid_request_is_rejected_and_the_next_client_is_served(path: str, line: bytes) -> None:
    async with serving_commands(path, {"reload": succeed}), asyncio.timeout(60):
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(line)
        writer.write_eof()
        assert "invalid request" in json.loads(await reader.readline())["error"]
        writer.close()
        await writer.wait_closed()
        await asyncio.to_thread(send_command, path, "reload")


async def test_silent_client_is_disconnected(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_socket, "REQUEST_TIMEOUT_SECONDS", 0.01)
    async with serving_commands(path, {"reload": succeed}), asyncio.timeout(60):
        reader, writer = await asyncio.open_unix_connection(path)
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
        monkeypatch.undo()
        await asyncio.to_thread(send_command, path, "reload")


async def test_stale_socket_is_replaced_but_a_live_one_or_a_file_is_not(path: str) -> None:
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(path)
    async with serving_commands(path, {"reload": succeed}):
        assert Path(path).stat().st_mode & 0o777 == 0o600
        with pytest.raises(UserError, match="cannot listen: Address already in use"):
            async with serving_commands(path, {}):
                pass
        await asyncio.to_thread(send_command, path, "reload")
    Path(path).write_text("data")
    with pytest.raises(UserError, match="cannot listen"):
        async with serving_commands(path, {}):
            pass
    assert Path(path).read_text() == "data"
