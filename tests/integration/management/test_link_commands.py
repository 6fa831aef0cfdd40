"""``pairvol site rekey``, ``site set``, ``site reconnect`` and ``witness set``, under host I/O and after crashes."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from storage_model.errors import UserError
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from target.api.health_report import Kind
from target.api.protocol import JsonObject
from target.configuration.site_record import Setup
from target.network import certificates
from target.state.site_files import SiteFiles
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.health_waits import lacks_finding, wait_for_health
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK
from tests.support.witness_process import WitnessProcess

pytestmark = pytest.mark.sample("none")

ALL_CRASH_POINTS = bool(os.environ.get("PAIRVOL_ALL_CRASH_POINTS"))


@asynccontextmanager
async def running(directory: Path, witness: str = "") -> AsyncIterator[ManagedSites]:
    """Run two sites with the replicated volume db, which is active/active if there is a witness."""
    async with ManagedSites(directory, has_witness=False) as sites:
        if witness:
            await set_witness(sites.berlin, witness)
        mode = "active/active" if witness else "active/passive"
        await sites.berlin.manage("volume add", name="db", size="4MiB", mode=mode)
        yield sites
        log = sites.berlin.log + sites.paris.log
        assert "Traceback" not in log and "internal error" not in log


async def until_in_sync(sites: ManagedSites, protection: Protection = Protection.NONE) -> None:
    async def is_in_sync() -> bool:
        statuses = [await site.status(0) for site in (sites.berlin, sites.paris)]
        return all(each.state is PairState.PAIR and each.protection is protection for each in statuses)

    await wait_until(is_in_sync, within=60, what="the pair")


@pytest.fixture
async def witnesses(tmp_path: Path) -> AsyncIterator[tuple[WitnessProcess, WitnessProcess]]:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with WitnessProcess(tmp_path / "old") as old, WitnessProcess(tmp_path / "new") as new:
        yield old, new


@asynccontextmanager
async def hosts_write(sites: ManagedSites) -> AsyncIterator[None]:
    """Write at both arrays for the duration of the block. No write may fail, and the pair must not change its state."""
    both = sites.berlin, sites.paris
    stop = asyncio.Event()
    clock = asyncio.get_running_loop().time
    pauses = [0.0]
    logged = [len(site.log) for site in both]

    async def keep_writing(site: ManagedSite, lba: int) -> None:
        async def write() -> bool:
            started = clock()
            outcome = await execute_with_ua_retry(session, 0, write_cdb(lba, 1), os.urandom(BLOCK), 0, TIMEOUT_SECONDS)
            assert outcome.status == 0, outcome.sense.hex()
            pauses.append(clock() - started)
            return stop.is_set()

        with closing(await site.admin_session()) as session:
            await wait_until(write, within=600, interval=0.005)

    tasks = [asyncio.create_task(keep_writing(site, lba)) for lba, site in enumerate(both)]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)
    print(f"{len(pauses)} writes, the longest took {max(pauses) * 1000:.0f} ms")
    log = "".join(site.log[start:] for site, start in zip(both, logged, strict=True))
    assert not [
        text for text in ("is down", "tiebreak started", "-> suspended", "could not reconnect") if text in log
    ], log
    assert (sites.berlin.state / "db.img").read_bytes() == (sites.paris.state / "db.img").read_bytes()


async def link_settings(site: ManagedSite) -> JsonObject:
    settings: JsonObject = (await site.manage("config show"))["remote_copy"]
    return settings


def load_setup(site: ManagedSite) -> Setup:
    setup = SiteFiles(site.state).load_record().setup
    assert setup is not None
    return setup


async def set_witness(site: ManagedSite, *urls: str, **settings: str) -> JsonObject:
    return await site.manage("witness set", endpoints=urls, **settings)


@pytest.mark.slow
async def test_commands_do_not_disturb_hosts(tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]) -> None:
    old, new = witnesses
    async with running(tmp_path, old.direct_url) as sites:
        berlin = sites.berlin
        paris = sites.paris
        address = f"127.0.0.2:{free_port()}"
        await until_in_sync(sites, Protection.PROTECTED)
        async with hosts_write(sites):
            assert (await paris.cli("site", "rekey")).status == 0
            assert (await berlin.cli("site", "set", "paris", "--link-address", address)).status == 0
            await berlin.manage("site set --link-address", name="berlin", address="127.0.0.3")
            changed = await berlin.cli("witness", "set", new.direct_url)
            assert changed.output.endswith(f"is {new.direct_url}\nprotected: db\n"), changed
            await new.kill()
            assert (await set_witness(paris, old.direct_url))["protected"] == ["db"]
        assert (await link_settings(berlin))["peer"] == (await link_settings(paris))["listen"] == address
        reconnected = await paris.manage("site reconnect")
        assert (reconnected["peer"], reconnected["encrypted"], reconnected["pending"]) == ("berlin", True, [])
        await until_in_sync(sites, Protection.PROTECTED)
        await berlin.kill()
        await wait_until(lambda: "won the tiebreak at the witness" in paris.log, within=60, what="the takeover")


async def test_expired_certificates_connect_and_can_be_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "LIFETIME", timedelta(days=-3650))  # for init and join, but not for the arrays
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        assert Kind.CERTIFICATE in [each.kind for each in (await sites.berlin.fetch_health()).findings]
        await sites.berlin.manage("site rekey link")
        await wait_for_health(sites.berlin, lacks_finding(Kind.CERTIFICATE), within=30)


async def test_rekey_revokes_the_old_credentials(tmp_path: Path) -> None:
    async with running(tmp_path) as sites:
        berlin = sites.berlin
        paris = sites.paris
        old = load_setup(berlin).key_pair
        for site in (berlin, paris):
            await site.manage("site rekey link")
        assert not [file for file in berlin.state.glob("secrets/*") if old.private_key.split()[3] in file.read_text()]
        assert load_setup(berlin).next_key_pair is load_setup(paris).next_key_pair is None
        await berlin.manage("site reconnect")
        await berlin.stop()
        files = SiteFiles(berlin.state)  # the old certificate, but trust in the peer's new one
        files.save_record(files.load_record().with_setup(lambda setup: replace(setup, key_pair=old)))
        await berlin.start()
        await wait_until(lambda: "berlin's certificate was rejected" in paris.log, within=60, what="the rejection")
        with pytest.raises(UserError, match="not connected"):
            await paris.manage("site reconnect")


@pytest.mark.slow
async def test_refused_commands_change_nothing(
    tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]
) -> None:
    one, other = (witness.direct_url for witness in witnesses)
    async with running(tmp_path) as sites:
        berlin = sites.berlin

        async def describe() -> list[object]:
            return [(await site.manage("config show"), load_setup(site)) for site in (berlin, sites.paris)]

        before = await describe()
        move = partial(berlin.manage, "site set --link-address", name="paris")
        with socket.create_server(("127.0.0.1", 0)) as taken:
            used = f"127.0.0.1:{taken.getsockname()[1]}"
            refusals: dict[str, Callable[[], Awaitable[object]]] = {
                "--link-address .* in use; choose another address or port": partial(move, name="berlin", address=used),
                "the sites are berlin and paris": partial(move, name="rome", address="127.0.0.1"),
                "not an address of the machine": partial(move, address="198.51.100.77"),
                "four numbers from 0 to 255": partial(move, address="127.0.4.256"),
                "is the link address of berlin": partial(move, address=berlin.settings["link"]),
                "cannot connect to 0.0.0.0": partial(move, address="0.0.0.0"),
                "in use; choose another address or port": partial(move, address=used, dry_run=True),
                "not the URL of an etcd member": partial(set_witness, berlin, "witness"),
                "cannot be used.*nothing was changed": partial(set_witness, berlin, "http://127.0.0.1:1"),
                "cluster": partial(set_witness, berlin, one, other),
            }
            for message, command in refusals.items():
                with pytest.raises(UserError, match=message):
                    await command()
        assert await describe() == before
        assert not (await berlin.manage("site reconnect"))["pending"]


@pytest.mark.slow
async def test_reconnect_is_refused_if_the_fence_level_would_fail_writes(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.add_pair("db", fence="status")
        with pytest.raises(UserError, match="fence level status, so its hosts would get errors"):
            await sites.paris.manage("site reconnect")


@pytest.mark.slow
async def test_move_works_site_by_site_while_the_link_is_down(tmp_path: Path) -> None:
    async with running(tmp_path) as sites:
        address = f"127.0.0.2:{free_port()}"
        await sites.berlin.stop()
        with pytest.raises(UserError, match="not connected, so nothing was changed"):
            await sites.paris.manage("site rekey link")
        assert (await sites.paris.manage("site set --link-address", name="paris", address=address))["pending_at"]
        await sites.berlin.start()
        await sites.berlin.manage("site set --link-address", name="paris", address=address)
        await sites.linked()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reloads"), [("site rekey link", 8), ("site set --link-address", 3), ("witness set", 2)]
)
async def test_repeating_a_command_after_a_crash_completes_it(
    command: str, reloads: int, tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]
) -> None:
    """Kill an array halfway or, with PAIRVOL_ALL_CRASH_POINTS=1, after each reload. Only the last attempt completes."""
    is_witness = command == "witness set"
    protection = Protection.PROTECTED if is_witness else Protection.NONE
    async with running(tmp_path, witnesses[0].direct_url if is_witness else "") as sites:
        both = sites.berlin, sites.paris
        points = [(site, victim, step) for site in both for victim in both for step in range(1, reloads + 1)]

        def count_reloads() -> int:
            return sum(each.log.count("configuration reloaded") for each in both)

        def is_due(target: int, attempt: asyncio.Task[JsonObject]) -> bool:
            return count_reloads() >= target or attempt.done()

        for number, (site, victim, step) in enumerate(points if ALL_CRASH_POINTS else [(*both, reloads // 2)]):
            by_command: dict[str, JsonObject] = {
                "site rekey link": {},
                "site set --link-address": {"name": "paris", "address": f"127.0.0.1:{free_port()}"},
                "witness set": {"endpoints": [witnesses[(number + 1) % 2].direct_url]},
            }
            arguments = by_command[command]
            target = count_reloads() + step
            attempt = asyncio.create_task(site.manage(command, **arguments))
            await wait_until(partial(is_due, target, attempt), within=60, interval=0.001, what="the crash point")
            await victim.kill()
            attempt.cancel()
            with suppress(asyncio.CancelledError, UserError):
                await attempt
            await victim.start()
            await sites.linked()
        await victim.manage(command, **arguments)
        await until_in_sync(sites, protection)
        assert not (await site.manage("site reconnect"))["pending"]
        await until_in_sync(sites, protection)
        for each in both:
            assert "second_peer" not in await link_settings(each)
