"""Management commands on arrays whose pairs and link come from hand-written configuration files.

The other management tests run on sites from ``pairvol init`` and ``pairvol join``.
"""

import re
import shutil
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.pair_client import report_array
from storage_model.errors import UserError
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.standards.scsi_task import ScsiStatus
from target.api.advice import Fix
from target.api.array_report import ArrayReport
from target.api.health_report import Health
from target.api.protocol import JsonObject
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import SERIALS, ArrayUnderTest, HandWrittenSites
from tests.support.health_waits import has_advice, has_text, is_healthy, wait_for_health
from tests.support.link_certificates import Authority
from tests.support.loop_device import freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.management import connect_admin, local_cli, manage
from tests.support.operated_array import BLOCK
from tests.support.pair_commands import LUNS, NEEDS_CONFIRMATION, PairCommands
from tests.support.pair_reservations import read_wwid
from tests.support.quorum_cluster import DATA, QUORUM, cluster
from tests.support.quorum_sites import send
from tests.support.witness_process import WitnessProcess

pytestmark = pytest.mark.slow

NODE = "iqn.1993-08.org.debian:node1"
OTHER = "iqn.1993-08.org.debian:node2"
RECORD = b"precious".ljust(BLOCK, b".")


@pytest.fixture
async def witnesses(tmp_path: Path) -> AsyncIterator[tuple[WitnessProcess, WitnessProcess]]:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with WitnessProcess(tmp_path / "old") as old, WitnessProcess(tmp_path / "new") as new:
        yield old, new


# The link and the witness


async def test_hand_written_link_and_witness_are_not_changed(
    tmp_path: Path, witnesses: tuple[WitnessProcess, WitnessProcess]
) -> None:
    arrays = HandWrittenSites(tmp_path, (PairSpec("db"),), witnesses=("", witnesses[0].direct_url))
    authority = Authority(tmp_path)
    both = arrays.a, arrays.b
    for array in both:
        keys = authority.issue(array.site, SERIALS[array.site]).toml()
        array.config.write_text(array.config.read_text().replace("[remote_copy]\n", f"[remote_copy]\n{keys}"))
    async with arrays:
        before = [await manage(array.state, "config show") for array in both]
        link = r"\[remote_copy\] is in .*site-[ab]\.toml; "
        witness = r"\[witness\] is in .*site-b\.toml; change or remove it there"
        for command, arguments, message in (
            ("site rekey link", {}, f"{link}at each site, replace the files"),
            ("site set --trust", {"fingerprint": "0" * 64}, f"{link}at each site, replace the files"),
            ("site set --link-address", {"name": None, "address": "127.0.0.2"}, f"{link}edit it there at both sites"),
            ("site remove", {"name": SERIALS["b"]}, f"{link}remove the pairs there"),
            ("witness set", {"endpoints": [witnesses[1].direct_url]}, witness),
            ("witness remove", {}, witness),
        ):
            with pytest.raises(UserError, match=message):
                await manage(arrays.a.state, command, force=True, **arguments)
        assert [await manage(array.state, "config show") for array in both] == before
        assert not [file for array in both for file in array.state.glob("secrets/*")]
        assert "link certificate of array 30096 expires" in (await local_cli(arrays.a.state, "health")).output
        assert (await manage(arrays.a.state, "site reconnect"))["encrypted"]


async def test_witness_password_is_not_sent_over_an_unencrypted_link(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        with pytest.raises(UserError, match="the replication link is not encrypted"):
            await manage(arrays.a.state, "witness set", endpoints=["http://127.0.0.1:1"], user="me", password="secret")


# Hosts


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    pairs = [PairSpec("db", group="shop"), PairSpec("log", group="shop")]
    async with HandWrittenSites(tmp_path, pairs, has_operator=False) as sites:
        await wait_until(lambda: has_no_sessions(sites), what="the end of the harness's sessions")
        yield sites


async def has_no_sessions(sites: HandWrittenSites) -> bool:
    reports = [await report(array.state) for array in (sites.a, sites.b)]
    return all(len(each.sessions) == 1 for each in reports)


async def report(state: Path) -> ArrayReport:
    session = await connect_admin(state)
    try:
        return await report_array(session, 0, 30, ArrayReport)
    finally:
        await session.logout()


async def test_first_rule_keeps_hosts_that_are_logged_in_and_a_refusal_changes_nothing(sites: HandWrittenSites) -> None:
    a = sites.a
    b = sites.b
    session = await b.connect(OTHER)
    refusals: list[tuple[JsonObject, str]] = [
        ({"name": "node1"}, "not an iSCSI name"),
        ({"name": NODE, "volumes": ["logs"]}, "did you mean log?"),
        ({"name": NODE, "groups": ["shoop"]}, "did you mean shop?"),
        ({"name": NODE, "near": "rome"}, "use 30095 or 30096"),
        ({"name": OTHER, "groups": ["shop"]}, "without the new CHAP account"),
        ({"name": OTHER, "volumes": ["db"], "chap": False}, "loses volume log"),
    ]
    for arguments, message in refusals:
        with pytest.raises(UserError, match=re.escape(message)):
            await manage(a.state, "host add", **arguments)
    assert [site["has_rules"] for site in (await manage(a.state, "host list"))["sites"]] == [False, False]

    assert (await manage(a.state, "host add", name=NODE))["kept_hosts"] == [OTHER]
    listed = (await manage(a.state, "host list"))["sites"]
    volumes = [{host["name"]: host["volumes"] for host in site["hosts"]} for site in listed]
    assert volumes == 2 * [{NODE: [], OTHER: ["db", "log"]}]
    assert await report_luns(session) == [0, 1]
    session.close()


# A lost site


async def test_hand_written_site_is_replaced_once_its_successor_runs(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        await arrays.a.write(0, 0, b"x" * 512)
        await arrays.a.control(0, PairOut.CREATE)
        await arrays.a.until(0, PairState.PAIR, TIMEOUT_SECONDS)
        await arrays.b.kill()
        await arrays.a.until(0, PairState.PSUE, TIMEOUT_SECONDS)
        replace = partial(manage, arrays.a.state, "site replace", name="30096")
        with pytest.raises(UserError, match="empty state directory, then repeat this command"):
            await replace()
        shutil.rmtree(arrays.b.state)
        await arrays.b.start()
        await wait_until(replace, within=TIMEOUT_SECONDS, retry_on=(UserError,))
        await arrays.b.until(0, PairState.PAIR, TIMEOUT_SECONDS)
        assert arrays.b.file("data0").startswith(b"x" * 512)


@pytest.mark.parametrize(("survivor", "lost"), [("berlin", "paris"), ("paris", "berlin")])
async def test_resync_rebuilds_a_peer_that_has_lost_its_state(tmp_path: Path, survivor: str, lost: str) -> None:
    arrays = HandWrittenSites(tmp_path, [PairSpec("db", group="db"), PairSpec("log", group="db")])
    arrays.name_sites()
    async with arrays:
        await arrays.a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in LUNS:
            await arrays.mirroring(lun)
        group = PairCommands(berlin=arrays.a, paris=arrays.b)

        assert await group.write("berlin")
        await group.at(lost).kill()
        shutil.rmtree(group.at(lost).state)
        await group.at(lost).start()
        line = f"resync db --from {survivor} --accept data:db"
        await wait_for_health(group.at(survivor), has_advice(f"pair {line}"))
        await group.refuse(survivor, f"resync db --from {lost} --force")
        assert (await group.refuse(survivor, line.removesuffix(" --accept data:db"))).count(NEEDS_CONFIRMATION) == 1
        assert f"would resync db from {survivor} to {lost}" in await group.plan(survivor, line)
        await group.succeed(survivor, f"{line} --wait")
        assert group.list_writers() == 2 * [["berlin"]] and await group.states(survivor) == 2 * [PairState.PAIR]


# Volumes and groups


async def test_hand_written_pair_is_handed_over_with_its_data_and_its_wwid(tmp_path: Path) -> None:
    """The procedure of configuration.md."""
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        assert (await a.write(0, 0, RECORD)).status == 0
        (listed,) = (await manage(a.state, "volume list"))["volumes"]
        for command, arguments in (("volume set", {"mode": "local"}), ("volume remove", {})):
            with pytest.raises(UserError, match=r"is defined in .*site-a\.toml"):
                await manage(a.state, command, name="db", force=True, **arguments)
        assert (await local_cli(a.state, "cci", "pairsplit", "-S", "db")).status == 0
        await b.until(0, PairState.SMPL)
        for array in (a, b):
            array.config.write_text(array.config.read_text().partition("[[volumes]]")[0])
            await manage(array.state, "config reload", force=True)
        added = await manage(
            a.state, "volume add", name="db", file=str(a.state / "db.vol"), lun=0, mode="active/passive"
        )
        assert (added["wwid"], added["state"]) == (listed["wwid"], "in sync")
        assert (b.state / "db.img").read_bytes()[:BLOCK] == RECORD


async def test_hand_written_pair_grows_only_by_the_advised_edits(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        with pytest.raises(UserError, match=r"site-a\.toml; raise its size there .* pairvol config reload"):
            await manage(a.state, "volume grow", name="db", size="8M")

        async def raise_size(array: ArrayUnderTest) -> None:
            array.config.write_text(array.config.read_text().replace('"4MiB"', '"8MiB"'))
            await manage(array.state, "config reload")

        async def has_grown() -> bool:
            return await a.capacity() == await b.capacity() == 8 << 20

        await raise_size(a)
        await wait_for_health(a, has_text("raise the size in its configuration file"))
        assert await a.capacity() == 4 << 20
        await raise_size(b)
        await wait_until(has_grown, within=60, what="the growth")


async def test_reload_keeps_the_fence_only_of_a_group_that_stays_together(tmp_path: Path) -> None:
    async with cluster(tmp_path, PairSpec("data0", group="g"), group="g") as sites:
        arrays = sites.arrays.a, sites.arrays.b
        assert (await sites.host_b.execute(QUORUM, RESERVE_6)).status == ScsiStatus.GOOD

        for array in arrays:
            text = array.config.read_text()
            array.config.write_text(text.replace('group = "g"', 'group = "h"', 1))
            with pytest.raises(UserError, match=r"fenced hosts can write to data0 of group g.* --accept data:g"):
                await manage(array.state, "config reload")

            array.config.write_text(text.replace('group = "g"', 'group = "h"'))
            await manage(array.state, "config reload")

        async def is_renamed() -> bool:
            assert await send(sites.host_a, write_cdb(0, 1), bytes(512), DATA) != ScsiStatus.GOOD
            return {(await array.status(lun)).group_name for array in arrays for lun in (QUORUM, DATA)} == {"h"}

        await wait_until(is_renamed, what="the new name")
        assert await send(sites.host_a, write_cdb(0, 1), bytes(512), DATA) == ScsiStatus.RESERVATION_CONFLICT


# Replicas, which are rebuilt only at the configured path


async def move(at: ArrayUnderTest, site: ArrayUnderTest, name: str = "data", **options: object) -> JsonObject:
    return await manage(at.state, "volume move", name=name, site=SERIALS[site.site], **options)


async def wait_for_advice(array: ArrayUnderTest, command: str = "volume move") -> Fix:
    def find(health: Health) -> Fix | None:
        findings = health.findings
        fixes = (fix for finding in findings for fix in finding.fixes if fix.command.startswith(f"pairvol {command}"))
        return next((fix for fix in fixes if "is connected" not in fix.condition), None)

    fix = find(await wait_for_health(array, find))
    assert fix is not None
    return fix


async def follow_advice(arrays: HandWrittenSites, fix: Fix) -> None:
    """Run the advised command as it is printed, and wait until both sites are healthy."""
    done = await local_cli(arrays.a.state, *fix.command.split()[1:])
    assert done.status == 0, done
    for array in (arrays.a, arrays.b):
        await wait_for_health(array, is_healthy)


async def test_intact_hand_written_replica_is_not_moved(arrays: HandWrittenSites, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has not been created"):
        await move(arrays.a, arrays.a)
    await arrays.create()
    for file in (None, str(tmp_path / "new.img")):
        with pytest.raises(UserError, match=r"site-b\.toml; give it a new file or device there"):
            await move(arrays.b, arrays.b, file=file, force=True)
    assert not list(tmp_path.rglob("*.img")) and (await arrays.b.status(0)).state is PairState.PAIR


@pytest.mark.parametrize("site", ["a", "b"])
@pytest.mark.parametrize("is_emptied", [False, True], ids=["missing", "blank"])
async def test_advice_rebuilds_the_lost_disk_of_a_hand_written_pair(
    arrays: HandWrittenSites, site: str, is_emptied: bool
) -> None:
    lost = arrays.a if site == "a" else arrays.b
    await arrays.create()
    await arrays.a.write_with_retries(0, 7, RECORD)
    wwid = await read_wwid(arrays.a)
    await lost.stop()
    (lost.state / "data.vol").unlink()
    if is_emptied:
        (lost.state / "data.vol").write_bytes(bytes(4 << 20))
    await lost.start()
    await follow_advice(arrays, await wait_for_advice(arrays.a, "pair resync" if is_emptied else "volume move"))
    assert RECORD in lost.file("data") and arrays.equal() and await read_wwid(lost) == wwid


async def test_advice_replaces_the_stalled_disk_of_a_hand_written_pair(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    old = disk / "data.vol"
    old.write_bytes(bytes(4 << 20))
    async with HandWrittenSites(tmp_path, [PairSpec("data", backends={"b": {"file": old}})]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        with frozen(require_tool("fsfreeze"), disk):
            await a.write_with_retries(0, 7, RECORD)
            fix = await wait_for_advice(a)
            assert "configuration file" in fix.condition and "restart" in fix.condition
            with pytest.raises(UserError, match="give it a new file or device there"):
                await move(a, b, force=True)
        await b.kill()
        b.config.write_text(b.config.read_text().replace(str(old), "data.vol"))
        await b.start()
        await wait_for_advice(a)
        await follow_advice(arrays, fix)
        assert RECORD in b.file("data") and arrays.equal()


async def test_missing_p_vol_files_of_an_offline_group_are_rebuilt(tmp_path: Path) -> None:
    specs = [PairSpec(name, group="db") for name in ("data", "log")]
    async with HandWrittenSites(tmp_path, specs) as arrays:
        a = arrays.a
        b = arrays.b
        await a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in (0, 1):
            await arrays.mirroring(lun)
            await a.write_with_retries(lun, 7, RECORD)
        await a.kill()
        for name in ("data", "log"):
            (a.state / f"{name}.vol").unlink()
        await a.start()
        assert "with pairvol volume move data --site " in a.log
        await wait_until(lambda: "is up" in a.log.rpartition("is missing")[2], what="the link")
        with pytest.raises(UserError, match="replace that one next"):
            await move(b, a)
        await move(b, a, "log")
        for lun in (0, 1):
            await arrays.mirroring(lun)
            assert (await a.read(lun, 7)).data_in == RECORD
