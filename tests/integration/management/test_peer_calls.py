"""The calls that the management service accepts from the peer, with a stand-in for the array."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.protocol.link_frames import Frame
from target.api.commands.credentials import CREDENTIAL_LIST, Credential, CredentialKind
from target.api.plan import Plan
from target.assembly.command_table import COMMANDS, PEER_STEPS
from target.assembly.running_array import create_management
from target.events.history import make_event
from target.events.summary import summarize
from target.management.execution import jobs
from target.management.execution.context import LOCK, STEP, UNLOCK, PeerSession, Step
from target.management.execution.jobs import Job
from target.management.services.command_service import ManagementService
from target.replication.link.rpc import MAX_RUNNING_CALLS, RpcConnection, reject_call
from target.replication.link.transport import LinkTransport

pytestmark = pytest.mark.sample("none")


@dataclass
class Bench:
    array: Mock
    service: ManagementService
    peer: RpcConnection


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    def call_soon(receive: Callable[[Frame], None], frame: Frame) -> None:
        asyncio.get_running_loop().call_soon(receive, frame)

    array = Mock(report_turns=AsyncMock())
    array.config.serial = "30095"
    array.config.remote_copy.peer_serial = "30096"
    array.config.state_dir = None
    array.peer.controls = {}
    array.restores.running = {}
    array.volumes.values = tuple
    service = create_management(array, Mock(wait_for_reload=AsyncMock()))
    service._is_started.set()
    peer = RpcConnection(lambda frame: call_soon(array.peer.rpc.receive, frame), reject_call)
    array.peer.rpc = RpcConnection(lambda frame: call_soon(peer.receive, frame), service.execute_call)
    yield Bench(array, service, peer)
    await service.stop()


@pytest.mark.parametrize(
    ("host", "is_encrypted", "expected"),
    [("192.0.2.2", True, True), ("127.0.0.2", False, True), ("192.0.2.2", False, False)],
)
def test_link_is_trusted_if_authenticated_or_on_loopback(host: str, is_encrypted: bool, expected: bool) -> None:
    link = Mock(is_encrypted=is_encrypted)
    link.connections = {link._connection: host}
    assert vars(LinkTransport)["is_trusted"].fget(link) is expected


async def test_error_of_a_step_arrives_with_its_site_problem_and_fix(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.array.config.site_name = "paris"
    handler = Mock(side_effect=UserError("db is busy; very busy", fix="wait"))
    monkeypatch.setitem(PEER_STEPS, "read", Step("read", Request, int, handler, is_read_only=True))
    with pytest.raises(UserError) as raised:
        await bench.peer.call(STEP, {"step": "read", "arguments": {}})
    assert (raised.value.problem, raised.value.fix) == ("at paris: db is busy; very busy", "wait")


@pytest.mark.parametrize(("outcome", "is_shown"), [(1, False), (UserError("db is busy", fix="wait"), True)])
async def test_step_is_in_the_short_view_of_events_only_if_it_fails(
    bench: Bench, outcome: object, is_shown: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    handler = AsyncMock(side_effect=[outcome])
    monkeypatch.setitem(PEER_STEPS, "write", Step("write", Request, int, handler, False, needs_lock=False))
    with suppress(UserError):
        await bench.peer.call(STEP, {"step": "write", "arguments": {}})
    (event,) = (make_event(record, "paris") for record in caplog.records if "step write" in record.message)
    assert bool(summarize([event])) == is_shown


async def test_untrusted_link_carries_only_read_only_steps(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.array.peer.link.is_trusted = False
    monkeypatch.setitem(PEER_STEPS, "read", Step("read", Request, int, lambda *_: asyncio.sleep(0, 1), True))
    with pytest.raises(UserError, match="is not authenticated"):
        await bench.peer.call(LOCK, {"lock": "1"})
    assert await bench.peer.call(STEP, {"step": "read", "arguments": {}}) == {"value": 1}
    for name in (name for name, step in PEER_STEPS.items() if not step.is_read_only):
        with pytest.raises(UserError, match="is not authenticated"):
            await bench.peer.call(STEP, {"step": name, "arguments": {}, "lock": "1"})
    with pytest.raises(UserError, match="is not authenticated"):
        async with asyncio.timeout(30), bench.service.new_context("root").both_sites():
            pass


async def test_peer_cannot_name_the_store_of_a_move(bench: Bench) -> None:
    await bench.peer.call(LOCK, {"lock": "1"})
    arguments = {"pair": "db", "store": {"file": "/srv/db.img"}}
    for name in ("volume.plan-move", "volume.move"):
        with pytest.raises(UserError, match="--file works only on the array's machine"):
            await bench.peer.call(STEP, {"step": name, "arguments": arguments, "lock": "1"})


async def test_lock_is_released_however_many_commands_wait_for_it(bench: Bench) -> None:
    async def run_command(lock: str) -> None:
        try:
            await bench.peer.call(LOCK, {"lock": lock})
        finally:
            bench.peer.notify(UNLOCK, {"lock": lock})

    async with asyncio.timeout(30):
        await bench.peer.call(LOCK, {"lock": "first"})
        waiting = [asyncio.create_task(run_command(str(number))) for number in range(MAX_RUNNING_CALLS + 1)]
        await asyncio.wait(waiting[-1:])  # refused, so all earlier requests have arrived
        bench.peer.notify(UNLOCK, {"lock": "first"})
        errors = [each for each in await asyncio.gather(*waiting, return_exceptions=True) if each]
        assert errors and all("try again later" in str(error) for error in errors)
        await run_command("last")


async def test_lock_of_the_peer_is_a_job_that_can_be_cancelled(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "LOCK_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setitem(PEER_STEPS, "write", Step("write", Request, int, lambda *_: asyncio.sleep(0, 1), False))
    bench.array.config.site_name = "paris"
    context = bench.service.new_context("root")
    await bench.peer.call(LOCK, {"lock": "1", "command": "volume add db", "origin": "ann at berlin"})
    with pytest.raises(UserError, match=r"^volume add db by ann at berlin is still running"):
        async with context.this_site():
            pass
    with pytest.raises(UserError, match=r"^at paris: volume add db by ann at berlin is still running"):
        await bench.peer.call(LOCK, {"lock": "2"})
    (job,) = (await COMMANDS["job list"].execute(context, {}))["jobs"]
    assert (job["command"], job["has_lock"]) == ("volume add db", True)
    assert (await COMMANDS["job cancel"].execute(context, {"id": job["id"]}))["has_ended"]
    async with context.this_site():
        with pytest.raises(UserError, match="was cancelled at paris"):
            await bench.peer.call(STEP, {"step": "write", "arguments": {}, "lock": "1"})


async def test_cancellation_waits_until_the_job_has_left_the_lock(bench: Bench) -> None:
    context = bench.service.new_context("root")
    is_changing = asyncio.Event()
    may_finish = asyncio.Event()
    done = []

    async def run(job: Job) -> None:
        with context.jobs.listing(job):
            async with context.this_site():
                is_changing.set()
                await may_finish.wait()
                done.append("change")
            await asyncio.Event().wait()

    async with asyncio.timeout(30):
        task = asyncio.create_task(run(context.job))
        await is_changing.wait()
        context.job.cancel("ann")
        may_finish.set()
        await asyncio.wait([task])
    assert task.cancelled() and done == ["change"] and not context.jobs.running


async def test_error_from_the_peer_is_one_line(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    handler = Mock(side_effect=UserError("db is busy\x1b[2J", fix="wait\nreboot"))
    monkeypatch.setitem(PEER_STEPS, "read", Step("read", Request, int, handler, is_read_only=True))
    with pytest.raises(UserError) as raised:
        await bench.peer.call(STEP, {"step": "read", "arguments": {}})
    assert str(raised.value).isprintable()


async def test_plan_from_the_peer_with_shell_commands_is_rejected() -> None:
    connection = Mock(call=AsyncMock(return_value={"value": Plan(host_steps=("reboot",)).as_json()}))
    session = PeerSession("paris", connection, None, MagicMock())
    with pytest.raises(UserError, match="paris returned shell commands"):
        await session.run(Step("plan", Request, Plan, Mock(), is_read_only=True), Request())


async def test_commands_for_credentials_of_the_peer_are_rebuilt() -> None:
    credential = Credential(CredentialKind.HOST, "a", "", "reboot", "pairvol host remove a;reboot")
    peer = Mock(site="paris", run=AsyncMock(return_value=[credential]))
    context = Mock(site="berlin", run=AsyncMock(return_value=[]), peer=peer)
    (listed,) = (await COMMANDS[CREDENTIAL_LIST.name].function(context, Request())).credentials
    assert (listed.rotate, listed.revoke) == ("", "pairvol host remove 'a;reboot'")
