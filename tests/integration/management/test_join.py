"""``pairvol join`` against a running array: the order of the steps, tokens, and repetition after a crash."""

import asyncio
import signal
import stat
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from initiator_shim.initiator.session_errors import LoginRefused
from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import JoinToken
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS
from target.management.execution.context import FIRST_CONNECTION_SECONDS
from target.management.setup import commands, exchange
from target.management.setup.exchange import PREAMBLE, send_request
from target.management.setup.site_directory import SiteDirectory
from target.testing.harness.waiting import wait_until
from tests.support import slow_contact_array
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.sample("none")

WITNESS = "http://127.0.0.1:1"


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """Two sites that are neither set up nor started."""
    sites = ManagedSites(tmp_path)
    yield sites
    await sites.stop()


def expire_tokens(site: ManagedSite) -> None:
    directory = SiteDirectory(site.state)
    record = directory.load_joins()
    directory.save_joins(replace(record, issued=[replace(each, expires_at=0) for each in record.issued]))


@pytest.mark.sample("all")
async def test_token_works_once_and_only_for_its_issuer(sites: ManagedSites, tmp_path: Path) -> None:
    berlin = sites.berlin
    paris = sites.paris
    rome = ManagedSite(tmp_path, "rome")
    expired = berlin.init(WITNESS)
    expire_tokens(berlin)
    await berlin.start()
    text, spare = (commands.issue_token(berlin.state)["token"] for _ in range(2))
    token = JoinToken.decode(text)
    for wrong, message in (
        (expired, "has expired; for a new token, run at berlin: pairvol site token$"),
        (replace(token, secret=bytes(12)).encode(), "berlin has not issued this join token"),
        (replace(token, fingerprint=bytes(16)).encode(), "is not the one that issued this token"),
    ):
        with pytest.raises(UserError, match=message):
            await paris.join(wrong)
        assert [path.name for path in paris.state.iterdir()] == ["lock"]
    with pytest.raises(UserError, match="malformed join request"):
        await send_request(token, {"secret": "x"})
    idle = [(await asyncio.open_connection(*token.address))[1] for _ in range(HTTP_CONNECTION_LIMITS[0])]
    for writer in idle:
        writer.write(PREAMBLE)
    joined = await paris.join(text)
    for writer in idle:
        writer.close()
    assert (joined["status"], joined["witness"]) == ("joined", [WITNESS])
    assert (await paris.join(text))["status"] == "unchanged"
    directory = SiteDirectory(paris.state)
    second_portal = Address("127.0.0.3", 3260)  # as from pairvol site set --portal
    moved = directory.load_record().with_setup(lambda setup: replace(setup, portals=(*setup.portals, second_portal)))
    directory.save_record(moved)
    await paris.join(text)
    assert directory.load_record() == moved
    for used in (text, spare):
        with pytest.raises(UserError, match=r"already been used; .* only if paris is lost, .* site replace paris$"):
            await rome.join(used)
    stored = [b"".join(file.read_bytes() for file in site.state.glob("secrets/*")) for site in (berlin, paris)]
    assert not any(secret.encode() in each for each in stored for secret in (text, token.secret.hex()))
    assert [each.count(b"BEGIN PRIVATE KEY") for each in stored] == [1, 1]
    assert {stat.S_IMODE(file.stat().st_mode) for file in paris.state.glob("secrets/*")} == {0o600}
    with pytest.raises(LoginRefused):
        await berlin.connect("iqn.2026-11.org.example:stranger")


@pytest.mark.slow
async def test_join_with_a_wrong_clock_is_refused(sites: ManagedSites, monkeypatch: pytest.MonkeyPatch) -> None:
    token = sites.berlin.init()
    await sites.berlin.start()
    with monkeypatch.context() as patch:
        patch.setattr(exchange, "time", SimpleNamespace(time=lambda: time.time() - 72.5 * 3600))
        with pytest.raises(UserError, match="the clock of the joining machine is 3 d behind that of berlin"):
            await sites.paris.join(token)
    assert (await sites.paris.join(token))["status"] == "joined"


@pytest.mark.slow
@pytest.mark.parametrize("order", ["berlin paris", "paris berlin"])
async def test_join_before_the_first_start_is_completed_by_the_array(sites: ManagedSites, order: str) -> None:
    async with sites.witness as witness:
        token = (await sites.berlin.pairvol("init", f"--witness={witness.direct_url}", "--json")).json()["token"]
    assert (await sites.paris.pairvol("join", token, "--json")).json()["status"] == "pending"
    for site in order.split():
        await sites[site].start()
        if site == "paris" and not sites.berlin.running:
            await wait_until(lambda: "has not joined yet: berlin at" in sites.paris.log, within=60)
            assert "has not joined" in str(await sites.paris.manage("health"))
    await sites.linked()
    berlin, paris = [await sites[site].manage("config show") for site in ("berlin", "paris")]
    assert paris["witness"] == berlin["witness"] and paris["remote_copy"]["peer_site"] == "berlin"
    await wait_until(lambda: "site paris: joined berlin" in sites.paris.log, within=60)
    assert (await sites.paris.join(token))["status"] == "unchanged"


@pytest.mark.slow
async def test_running_array_with_an_expired_token_joins_with_a_new_one(sites: ManagedSites) -> None:
    await sites.paris.join(sites.berlin.init())
    expire_tokens(sites.berlin)
    await asyncio.gather(sites.berlin.start(), sites.paris.start())
    await wait_until(lambda: "token has expired" in sites.paris.log, within=60)
    assert (await sites.paris.join(sites.berlin.init()))["status"] == "joined"
    await sites.linked()


@pytest.mark.slow
async def test_join_that_crashes_at_any_write_is_completed_by_repeating_it(
    sites: ManagedSites, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = sites.berlin.init(WITNESS)
    replace_file = SiteDirectory._replace_file
    allowed = 0
    await sites.berlin.start()
    broken = sites.berlin.state / "secrets/.site.json.new"
    broken.mkdir()
    assert "berlin cannot accept the join yet" in (await sites.paris.join(token))["reason"]
    broken.rmdir()

    def crash(*arguments) -> None:
        nonlocal allowed
        if (allowed := allowed - 1) < 0:
            raise SystemError("crash")
        replace_file(*arguments)

    monkeypatch.setattr(SiteDirectory, "_replace_file", crash)
    for writes in range(100):
        allowed = writes
        try:
            await sites.paris.join(token)
            break
        except SystemError:
            continue
    assert 2 < writes < 99
    await sites.paris.start()
    await sites.linked()


async def test_command_waits_for_a_link_that_has_just_come_up(sites: ManagedSites) -> None:
    sites.berlin.module = slow_contact_array.__name__
    token = sites.berlin.init()
    await sites.berlin.start()
    await sites.paris.join(token)
    (marker := sites.berlin.state / "pause").touch()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(sites.paris.start())
        await wait_until(lambda: slow_contact_array.DELAYED in sites.berlin.log, within=60, what="the first contact")
        added = tasks.create_task(sites.berlin.manage("volume add", name="db", size="1M", mode="active/passive"))
        await wait_until(lambda: "volume add db" in sites.berlin.log, what="the start of the command")
        marker.unlink()
    assert added.result()["is_changed"]


async def test_single_site_does_not_wait_for_a_peer(sites: ManagedSites) -> None:
    sites.berlin.init()
    await sites.berlin.start()
    async with asyncio.timeout(FIRST_CONNECTION_SECONDS):
        await sites.berlin.manage("host add", name="iqn.2026-11.org.example:node")
        expire_tokens(sites.berlin)
        with pytest.raises(UserError, match="no second site"):
            await sites.berlin.manage("volume add", name="db", size="1M", mode="active/passive")


async def test_volume_set_at_a_single_site_corrects_a_mistyped_name(sites: ManagedSites) -> None:
    sites.berlin.init()
    await sites.berlin.start()
    await sites.berlin.manage("volume add", name="log", size="1M", mode="local")
    with pytest.raises(UserError, match="did you mean log"):
        await sites.berlin.manage("volume set", name="logs", group="shop")


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("berlin", "paris"), ("paris", "berlin")])
async def test_command_waits_for_a_pending_join(sites: ManagedSites, first: str, second: str) -> None:
    await sites.paris.join(sites.berlin.init())
    await sites[second].start()
    sites[second].process.send_signal(signal.SIGSTOP)  # a start could take longer than the command waits
    try:
        await sites[first].start()
        adding = asyncio.create_task(sites[first].manage("volume add", name="db", size="1M", mode="active/passive"))
        await wait_until(lambda: "volume add" in sites[first].log, within=60)
    finally:
        sites[second].process.send_signal(signal.SIGCONT)
    await adding
