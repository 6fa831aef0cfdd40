"""``pairvol witness serve`` and ``witness token``, and the token in ``init`` and ``witness set``."""

import asyncio
import re
import shutil
import signal
import socket
import stat
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.options.address import Address
from storage_model.options.token import WitnessToken
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole
from target.testing.harness.processes import ChildProcess, ProcessResult, free_port, run_to_end
from target.testing.harness.waiting import wait_until
from tests.support.idle_clients import idle_http_clients
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.witness_process import SecureWitnessProcess, WitnessProcess

pytestmark = pytest.mark.sample("none")

DEADLINE = 60.0
PAIRVOL = sys.executable, "-m", "target"


@pytest.fixture
async def witness(tmp_path: Path) -> AsyncIterator[SecureWitnessProcess]:
    async with SecureWitnessProcess(tmp_path) as witness:
        yield witness


async def pairvol(line: str) -> ProcessResult:
    return await run_to_end([*PAIRVOL, *line.split()], DEADLINE)


async def refusal(line: str) -> str:
    done = await pairvol(line)
    assert (done.status, done.output, done.error.count("\n")) == (2, "", 1), done
    return done.error


def token_in(text: str) -> str:
    (token,) = set(re.findall(r"\bpw1\w+", text))
    return str(token)


async def until_exit(process: ChildProcess) -> None:
    await wait_until(lambda: not process.running, within=DEADLINE, what="the exit")


async def until_protected(site: ManagedSite, expected: bool = True) -> None:
    async def is_reached() -> bool:
        return ((await site.status(0)).protection is Protection.PROTECTED) is expected

    await wait_until(is_reached, within=DEADLINE, what=f"{site.name}: protected is {expected}")


async def test_serve_prints_the_next_command_and_keeps_its_token_across_restarts(tmp_path: Path) -> None:
    state = tmp_path / "state"
    tokens = set()
    for options, number in ((["--address=127.0.0.1", f"--port={free_port()}"], signal.SIGINT), ([], signal.SIGTERM)):
        command = [*PAIRVOL, "witness", "serve", f"--state-dir={state}", *options]
        process = await ChildProcess.start("witness", command, tmp_path)
        try:
            while b"pairvol init SITE --address IP --witness pw1" not in (line := await process.read_line()):
                assert line, process.log_tail()
            tokens.add(token := token_in(line.decode()))
            process.send_signal(number)
            await until_exit(process)
        finally:
            await process.kill()
        assert process.exit_status == 0
    assert tokens == {token_in((await pairvol(f"witness token --state-dir {state}")).output)} and len(token) <= 72
    assert not re.search(f"{token}|{WitnessToken.decode(token).password}|WARNING|ERROR", process.log.read_text())
    assert [stat.S_IMODE(path.stat().st_mode) for path in (state, state / "secrets/identity.pem")] == [0o700, 0o600]


async def test_service_reports_readiness_and_does_not_print_the_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0pairvol-witness-{port}")
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@pairvol-witness-{port}")
        options = "--address=127.0.0.1", f"--port={port}", f"--state-dir={tmp_path}"
        process = await ChildProcess.start("witness", [*PAIRVOL, "witness", "serve", *options], tmp_path)
        try:
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(manager, 99), DEADLINE) == b"READY=1"
            socket.create_connection(("127.0.0.1", port)).close()
            process.send_signal(signal.SIGTERM)
            output = b""
            while line := await process.read_line():
                output += line
        finally:
            await process.kill()
    assert b"pairvol witness token" in output and b"pw1" not in output + process.log.read_bytes()


async def test_clients_that_stall_in_the_tls_handshake_are_evicted_quietly(
    witness: SecureWitnessProcess, tmp_path: Path
) -> None:
    async with idle_http_clients(witness.direct_url):
        done = await pairvol(f"init berlin --address 127.0.0.1 --state-dir {tmp_path}/berlin --witness {witness.token}")
    assert done.status == 0, done
    assert not re.search("WARNING|ERROR", (tmp_path / "witness.log").read_text())


async def test_serve_names_the_fix_for_bad_input(witness: SecureWitnessProcess, tmp_path: Path) -> None:
    token = witness.token
    new = f"witness serve --state-dir {tmp_path}/new"
    used = f"--state-dir {witness.state}"
    ManagedSite(tmp_path, "array").init()
    shutil.copytree(witness.state / "secrets", tmp_path / "damaged/secrets")
    identity = tmp_path / "damaged/secrets/identity.pem"
    identity.write_bytes(identity.read_bytes()[:-60])
    (tmp_path / "public").mkdir()
    (tmp_path / "public").chmod(0o777)
    for line, message in {
        new: "add --address IP",
        f"{new} --address 0.0.0.0": "the sites cannot connect to that",
        f"{new} --address 127.0.0.1:3263": "a port is set with --port",
        f"{new} --address 224.0.0.1": "the sites cannot connect to that",
        f"{new} --address 127.0.0.256": "four numbers from 0 to 255",
        f"{new} --address 198.51.100.77": "not an address of this machine.*behind NAT, add --listen",
        f"{new} --address 127.0.0.1 --port 70000": "not a port number",
        f"{new} --address 198.51.100.77 --insecure": "any client .* could decide a tiebreak",
        f"{new} --address 127.0.0.1 --listen 0.0.0.0 --insecure": "any client .* could decide a tiebreak",
        f"witness token --state-dir {tmp_path}/new": "has no witness; run this command on the machine",
        f"witness serve {used}": "already running.*pairvol witness token",
        f"witness serve {used} --port {free_port()}": "stop it to change",
        f"witness serve {used} --address 127.0.0.2": "a witness is running on .*; stop it to change its address",
        f"witness serve {used} --address 127.0.0.1 --insecure": "belongs to a witness with a token",
        f"witness serve --state-dir {tmp_path}/public --address 127.0.0.1": "writable by other users; run chmod go-w",
        f"witness serve --state-dir {tmp_path}/array --address 127.0.0.1": "belongs to an array",
        f"witness serve --state-dir {tmp_path}/damaged": "identity.pem is damaged; delete it",
        f"witness serve --state-dir {tmp_path}/2 --address 127.0.0.1 --port {witness.port}": "in use; .* --port",
    }.items():
        assert re.search(message, await refusal(line)), line
    assert not (tmp_path / "new").exists() and witness.token == token


async def test_second_insecure_witness_on_a_directory_is_refused(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as plain:
        assert "stop the other witness" in await refusal(f"witness serve --state-dir {plain.state} --insecure")


async def test_init_names_the_cause_if_it_cannot_use_the_witness(witness: SecureWitnessProcess, tmp_path: Path) -> None:
    token = WitnessToken.decode(witness.token)
    init = f"init berlin --address 127.0.0.1 --state-dir {tmp_path}/berlin"
    (tmp_path / "plain").mkdir()
    async with WitnessProcess(tmp_path / "plain") as plain:
        for value, message in {
            replace(token, address=Address("127.0.0.1", free_port())).encode(): "refused; start pairvol witness serve",
            replace(token, fingerprint=bytes(16)).encode(): "token's certificate.*; run pairvol witness token",
            replace(token, secret=bytes(16)).encode(): "authentication failed.*pairvol witness token",
            witness.token[:-1]: "mistyped or incomplete; run pairvol witness token",
            "pv1" + witness.token[3:]: "this is a join token",
            "127.0.0.1": "neither a witness token nor",
            f"{witness.token} --witness {plain.direct_url}": "cannot be combined",
            f"https://127.0.0.1:{witness.port}": "certificate verification failed.*token",
            f"http://127.0.0.1:{free_port()}": "Connection refused; start etcd",
        }.items():
            line = await refusal(f"{init} --witness {value}")
            assert re.search(message, line) and witness.token[:-1] not in line, line
    assert not (tmp_path / "berlin").exists()


@pytest.mark.slow
async def test_sites_follow_a_rotation_and_a_lost_state_directory_and_then_fail_over(
    witness: SecureWitnessProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = ManagedSites(tmp_path, has_witness=False)
    berlin = sites.berlin
    paris = sites.paris
    monkeypatch.setenv("PAIRVOL_STATE_DIR", str(paris.state))
    try:
        berlin.settings = (await berlin.pairvol("init", "--json", "--witness", witness.token)).json()
        await berlin.start()
        await paris.join(berlin.settings["token"])
        await paris.start()
        await sites.linked()
        await berlin.manage("volume add", name="db", size="1MiB", mode="active/active")
        await until_protected(paris)

        old = witness.token
        command = f"witness token --state-dir {witness.state}"
        assert "no automatic failover" in await refusal(f"{command} --rotate")
        assert token_in((await pairvol(command)).output) == old
        new = token_in((await pairvol(f"{command} --rotate --force")).output)
        await until_protected(paris, False)
        assert "the token was rotated" in await refusal(f"witness set {old}")
        assert "the token was rotated" in await refusal(f"witness set {old} --dry-run")
        assert "protected: db" in (await pairvol(f"witness set {new}")).output

        await witness.kill()
        shutil.rmtree(witness.state)
        await witness.start()
        await until_protected(paris, False)
        assert "protected: db" in (await pairvol(f"witness set {witness.token}")).output

        async def has_taken_over() -> bool:
            return (await paris.status(0)).role is PairRole.P_VOL

        await berlin.kill()
        await wait_until(has_taken_over, within=DEADLINE)
        assert WitnessToken.decode(witness.token).password not in berlin.log + paris.log
    finally:
        await sites.stop()
