"""``pairvol site rekey``, ``site set``, ``site reconnect`` and ``witness set``, under host I/O and after crashes."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from scripts.harness.configuration import PairSpec
from scripts.harness.sites import SERIALS
from scripts.harness.witness import WitnessProcess
from storage_model.errors import UserError
from storage_model.protocol.management import JsonObject
from target.harness.processes import free_port
from target.harness.waiting import wait_until
from target.replication.link.tls import generate_certificate
from tests.support.link_certificates import Authority
from tests.support.management import local_cli, manage
from tests.support.pair_of_arrays import BLOCK, ArrayUnderTest, PairOfArrays, pair_of_arrays, until_protected

ALL_CRASH_POINTS = bool(os.environ.get("PAIRVOL_ALL_CRASH_POINTS"))


def private_file(path: Path, text: str) -> Path:
    path.touch(mode=0o600)
    path.write_text(text)
    return path


@asynccontextmanager
async def running(directory: Path, security: str, witness: str = "") -> AsyncIterator[PairOfArrays]:
    """Run two arrays with self-signed (``tls``), ``ca`` or no certificates. With a witness, their pair is stretched."""
    arrays = PairOfArrays(directory, (PairSpec("db", stretched=bool(witness)),), witnesses=(witness, witness))
    authority = Authority(directory)
    for array, other in ((arrays.a, "b"), (arrays.b, "a")):
        lines = ""
        if security == "tls":
            made = generate_certificate(SERIALS[array.site])
            lines += f'certificate_file = "{private_file(directory / f"{array.site}.crt", made.certificate)}"\n'
            lines += f'private_key_file = "{private_file(directory / f"{array.site}.key", made.private_key)}"\n'
            lines += f'ca_file = "{other}.crt"\n'
        elif security == "ca":
            lines += authority.issue(array.site, SERIALS[array.site]).toml()
        array.config.write_text(array.config.read_text().replace("[remote_copy]\n", "[remote_copy]\n" + lines))
    async with arrays:
        await arrays.create()
        if witness:
            await until_protected(0, arrays.a, arrays.b)
        yield arrays
        assert "Traceback" not in arrays.a.log + arrays.b.log and "internal error" not in arrays.a.log + arrays.b.log


@pytest.fixture
async def witnesses(tmp_path: Path) -> AsyncIterator[tuple[WitnessProcess, WitnessProcess]]:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with WitnessProcess(tmp_path / "old") as old, WitnessProcess(tmp_path / "new") as new:
        yield old, new


@asynccontextmanager
async def hosts_write(arrays: PairOfArrays) -> AsyncIterator[None]:
    """Write at both arrays for the duration of the block. No write may fail, and the pair must not change its state."""
    stop, clock, pauses = asyncio.Event(), asyncio.get_running_loop().time, [0.0]
    logged = len(arrays.a.log), len(arrays.b.log)

    async def write(array: ArrayUnderTest, lba: int) -> bool:
        started = clock()
        outcome = await array.write(0, lba, os.urandom(BLOCK))
        assert outcome.status == 0, outcome.sense.hex()
        pauses.append(clock() - started)
        return stop.is_set()

    writers = (partial(write, array, lba) for lba, array in enumerate((arrays.a, arrays.b)))
    tasks = [asyncio.create_task(wait_until(writer, within=600, interval=0.005)) for writer in writers]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)
    print(f"{len(pauses)} writes, the longest took {max(pauses) * 1000:.0f} ms")
    log = arrays.a.log[logged[0] :] + arrays.b.log[logged[1] :]
    assert not [
        text for text in ("is down", "tiebreak started", "-> suspended", "could not reconnect") if text in log
    ], log
    assert arrays.equal()


async def link_settings(array: ArrayUnderTest) -> JsonObject:
    settings: JsonObject = (await manage(array.state, "config show"))["remote_copy"]
    return settings


async def set_witness(array: ArrayUnderTest, *urls: str, **settings: str) -> JsonObject:
    return await manage(array.state, "witness set", endpoints=urls, **settings)


@pytest.mark.slow
async def test_commands_do_not_disturb_hosts(tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]) -> None:
    old, new = witnesses
    async with running(tmp_path, "tls", old.direct_url) as arrays:
        a, b, address = arrays.a, arrays.b, f"127.0.0.2:{free_port()}"
        async with hosts_write(arrays):
            assert (await local_cli(b.state, "site", "rekey")).status == 0
            assert (await local_cli(a.state, "site", "set", SERIALS["b"], "--link-address", address)).status == 0
            await manage(a.state, "site set --link-address", name=SERIALS["a"], address="127.0.0.3")
            changed = await local_cli(a.state, "witness", "set", new.direct_url)
            assert changed.output.endswith(f"is {new.direct_url}\nprotected: db\n"), changed
            await new.kill()
            assert (await set_witness(b, old.direct_url))["protected"] == ["db"]
        assert (await link_settings(a))["peer"] == (await link_settings(b))["listen"] == address
        assert await manage(b.state, "site reconnect") == {"peer": "array 30095", "encrypted": True, "pending": []}
        await until_protected(0, arrays.a, arrays.b)
        await a.kill()
        await wait_until(lambda: "won the tiebreak at the witness" in b.log, within=60, what="the takeover")


async def test_rekey_revokes_the_old_credentials(tmp_path: Path) -> None:
    async with running(tmp_path, "tls") as arrays:
        a, b = arrays.a, arrays.b
        for array in (a, b):
            await manage(array.state, "site rekey link")
        assert [len(list(array.state.glob("secrets/*"))) for array in (a, b)] == [3, 3]
        await manage(a.state, "site reconnect")
        # The old certificate, but trust in the peer's new one.
        lines = f'[remote_copy]\nca_file = "{(await link_settings(a))["ca_file"]}"\n'
        (a.state / "config.d" / "link.toml").write_text(lines)
        await manage(a.state, "config reload")
        with pytest.raises(UserError, match="test connection failed, so the link was left as it is"):
            await manage(b.state, "site reconnect")


@pytest.mark.slow
async def test_refused_commands_change_nothing(
    tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]
) -> None:
    one, other = (witness.direct_url for witness in witnesses)
    async with running(tmp_path, "ca") as arrays:
        a, b = arrays.a, arrays.b
        before = [await manage(array.state, "config show") for array in (a, b)]
        move = partial(manage, a.state, "site set --link-address", name=SERIALS["b"])
        with socket.create_server(("127.0.0.1", 0)) as taken:
            refusals: dict[str, Callable[[], Awaitable[object]]] = {
                "is in use; choose another port": partial(
                    move, name=SERIALS["a"], address=f"127.0.0.1:{taken.getsockname()[1]}"
                ),
                "from your own CA.*pairvol config reload": partial(manage, b.state, "site rekey link"),
                "the sites are 30095 and 30096": partial(move, name="rome", address="127.0.0.1"),
                "not an address of the machine": partial(move, address="198.51.100.77"),
                "four numbers from 0 to 255": partial(move, address="127.0.4.256"),
                "is the link address of array 30095": partial(move, address=before[0]["remote_copy"]["listen"]),
                "cannot connect to 0.0.0.0": partial(move, address="0.0.0.0"),
                "in use; choose another address or port; the address was not changed": partial(
                    move, address=f"127.0.0.1:{taken.getsockname()[1]}"
                ),
                "not the URL of an etcd member": partial(set_witness, a, "witness"),
                "cannot be used.*nothing was changed": partial(set_witness, a, "http://127.0.0.1:1"),
                "cluster": partial(set_witness, a, one, other),
            }
            for message, command in refusals.items():
                with pytest.raises(UserError, match=message):
                    await command()
        assert [await manage(array.state, "config show") for array in (a, b)] == before
        assert not [*a.state.glob("secrets/*"), *b.state.glob("secrets/*")]
        assert "link certificate of array 30096 expires" in (await local_cli(a.state, "health")).output
        (a.state / "config.d" / "local.toml").write_text(
            f'[remote_copy]\npeer = "{before[0]["remote_copy"]["peer"]}"\n'
        )
        await manage(a.state, "config reload")
        with pytest.raises(UserError, match=r"local\.toml overrides remote_copy\.peer"):
            await move(address=f"127.0.0.2:{free_port()}")
        assert not (await manage(a.state, "site reconnect"))["pending"]


@pytest.mark.slow
async def test_reconnect_is_refused_if_the_fence_level_would_fail_writes(tmp_path: Path) -> None:
    async with pair_of_arrays(tmp_path, PairSpec("db", fence="status")) as arrays:
        await arrays.create()
        with pytest.raises(UserError, match="fence level status, so its hosts would get errors"):
            await manage(arrays.b.state, "site reconnect")


@pytest.mark.slow
async def test_move_works_site_by_site_while_the_link_is_down(tmp_path: Path) -> None:
    async with running(tmp_path, "") as arrays:
        a, b, address = arrays.a, arrays.b, f"127.0.0.2:{free_port()}"
        with pytest.raises(UserError, match="the replication link is not encrypted"):
            await set_witness(a, "http://127.0.0.1:1", user="pairvol", password="secret")
        await arrays.cut()
        with pytest.raises(UserError, match="not connected, so nothing was changed"):
            await manage(a.state, "site rekey link")
        assert (await manage(b.state, "site set --link-address", name=SERIALS["b"], address=address))["pending_at"]
        await manage(a.state, "site set --link-address", name=SERIALS["b"], address=address)
        await arrays.linked()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reloads"), [("site rekey link", 6), ("site set --link-address", 3), ("witness set", 2)]
)
async def test_repeating_a_command_after_a_crash_completes_it(
    command: str, reloads: int, tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]
) -> None:
    """Kill an array halfway or, with PAIRVOL_ALL_CRASH_POINTS=1, after each reload. Only the last attempt completes."""
    is_witness = command == "witness set"
    async with running(tmp_path, "tls", witnesses[0].direct_url if is_witness else "") as arrays:
        both = arrays.a, arrays.b
        points = [(site, victim, step) for site in both for victim in both for step in range(1, reloads + 1)]

        def count_reloads() -> int:
            return sum(array.log.count("configuration reloaded") for array in both)

        def is_due(target: int, attempt: asyncio.Task[JsonObject]) -> bool:
            return count_reloads() >= target or attempt.done()

        for number, (site, victim, step) in enumerate(points if ALL_CRASH_POINTS else [(*both, reloads // 2)]):
            by_command: dict[str, JsonObject] = {
                "site rekey link": {},
                "site set --link-address": {"name": SERIALS["b"], "address": f"127.0.0.1:{free_port()}"},
                "witness set": {"endpoints": [witnesses[(number + 1) % 2].direct_url]},
            }
            arguments = by_command[command]
            target, attempt = count_reloads() + step, asyncio.create_task(manage(site.state, command, **arguments))
            await wait_until(partial(is_due, target, attempt), within=60, interval=0.001, what="the crash point")
            await victim.kill()
            attempt.cancel()
            with suppress(asyncio.CancelledError, UserError, SessionError):
                await attempt
            await victim.start()
            await arrays.linked()
        await manage(victim.state, command, **arguments)
        await arrays.mirroring()
        assert not (await manage(site.state, "site reconnect"))["pending"]
        if is_witness:
            await until_protected(0, arrays.a, arrays.b)
        for array in both:
            assert "second_peer" not in await link_settings(array)
