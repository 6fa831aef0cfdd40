"""``pairvol`` at a portal: with the printed profile, and without an account."""

import asyncio
from contextlib import closing, suppress
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairRefused, send_pair_control
from scripts.harness.managed_sites import ManagedSites, run_module
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from target.cli.connection import AnonymousSession
from target.harness.arrays import Array

SET_FAULTS = PairControlOut(PairOut.SET_FAULTS)


@pytest.mark.slow
async def test_printed_profile_manages_both_sites_and_survives_the_loss_of_one(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        profile = tmp_path / "profile.toml"
        profile.touch(0o600)
        profile.write_text((await sites["berlin"].cli("config", "profile")).output)
        remote = "target", "--profile", str(profile)
        reloaded = await run_module(*remote, "-a", "paris", "config", "reload")
        assert reloaded.output.startswith("paris: configuration reloaded")
        assert "run it on the array's machine" in (await run_module(*remote, "config", "profile")).error
        await sites["berlin"].kill()
        listed = await run_module(*remote, "host", "list")
        assert listed.status == 0 and "berlin: cannot connect" in listed.error and "paris" in listed.output


async def test_admin_socket_replaces_a_missing_role_only_if_it_belongs_to_the_same_array(tmp_path: Path) -> None:
    options = "--portal", "127.0.0.1:0", "--volume", "1MiB", "--allow-faults", "--access", "initiator=*"
    array, other = (Array(tmp_path, *options, "--state-dir", str(tmp_path / name), name=name) for name in "ab")
    has_relayed = asyncio.Event()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_array, to_array = await asyncio.open_connection(*array.address)
        await asyncio.gather(copy(reader, to_array), copy(from_array, writer))
        has_relayed.set()

    async def set_faults(kind: type[IscsiSession], address: tuple[str, int] | None = None) -> None:
        session = await kind.connect(*(address or array.address), array.iqn, timeout=30)
        try:
            await send_pair_control(session, 0, SET_FAULTS, b"", 30)
        finally:
            await session.logout()

    try:
        await asyncio.gather(array.start(), other.start())
        with pytest.raises(PairRefused, match="lacks admin = true"):
            await set_faults(IscsiSession)
        await set_faults(AnonymousSession)
        async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:  # it could change any reply
            with pytest.raises(PairRefused, match="lacks admin = true"):
                await set_faults(AnonymousSession, proxy.sockets[0].getsockname())
            await has_relayed.wait()
        (tmp_path / "b/admin.sock").replace(tmp_path / "a/admin.sock")
        with pytest.raises(PairRefused, match="lacks admin = true"):
            await set_faults(AnonymousSession)
    finally:
        await asyncio.gather(array.stop(), other.stop())
