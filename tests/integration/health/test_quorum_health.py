"""The findings of ``pairvol health`` on an active/passive quorum disk, and their advice, followed as it is printed."""

import re
import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairRole
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY, pr_out_cdb, read_cdb, write_cdb
from tests.support.health_waits import format_report, has_text, wait_for_health, wait_for_output
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.operated_array import BLOCK
from tests.support.pages import page
from tests.support.quorum_sites import QUORUM_LUN, QuorumSites, quorum_sites, send

pytestmark = pytest.mark.sample("none")

DATA_LUN = 1
LOGS_LUN = 2
LINUX_ISID = bytes.fromhex("00023d000001")
GROUP = "--group cluster"
OTHER_SITE = {"berlin": "paris", "paris": "berlin"}
NODE2_AT_RISK = "AT RISK: quorum: node2 cannot take over"
_REGISTER_AND_IGNORE = pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY)
_CLEAR = pr_out_cdb(PrOutAction.CLEAR)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[QuorumSites]:
    async with quorum_sites(tmp_path, GROUP) as running:
        await running.run(f"volume add data 1M --active-passive {GROUP}")
        yield running


async def until_health(cluster: QuorumSites, site: str, pattern: str) -> re.Match[str]:
    """Wait until the output of ``pairvol health`` has ``pattern``, and return the match."""
    health = await wait_for_health(cluster.sites[site], has_text(pattern), within=40)
    match = re.search(pattern, format_report(health))
    assert match is not None
    return match


async def follow_advice(cluster: QuorumSites, site: str, condition: str) -> str:
    advice = await until_health(cluster, site, f"{condition}: pairvol (.*)")
    return await cluster.run(advice[1], site)


async def refuse(cluster: QuorumSites, site: str, line: str) -> str:
    status, output, error = await cluster.sites.cli(site, *line.split())
    assert (status, output, error.count("\n")) == (242 if "horctakeover" in line else 2, "", 1), error
    return error


async def lose_site(cluster: QuorumSites, site: str) -> None:
    await cluster.sites[site].kill()
    await until_health(cluster, OTHER_SITE[site], "is certainly off")


async def write(session: IscsiSession, lun: int = QUORUM_LUN) -> int:
    return await send(session, write_cdb(0, 1), b"x" * BLOCK, lun)


async def check_wins(session: IscsiSession) -> None:
    assert await send(session, RESERVE_6) == ScsiStatus.GOOD
    assert await write(session) == ScsiStatus.GOOD
    assert await write(session, DATA_LUN) == ScsiStatus.GOOD


async def check_loses(session: IscsiSession) -> None:
    assert await send(session, RESERVE_6) == ScsiStatus.RESERVATION_CONFLICT
    assert await write(session) == ScsiStatus.RESERVATION_CONFLICT


async def scan(session: IscsiSession, lun: int = DATA_LUN) -> IscsiSession:
    """Send the command of a path check, which a secondary refuses. Return the session."""
    await send(session, TEST_UNIT_READY, lun=lun)
    return session


async def follow_setup(cluster: QuorumSites, site: str, name: str) -> str:
    """Run the part of the advised setup of the node ``name`` that belongs to the array, and return the script."""
    advice = await until_health(cluster, site, rf"To set up {name}, .*: pairvol (.* --script) .* ssh HOST sh")
    return await cluster.run(advice[1], site)


async def start_owner(cluster: QuorumSites) -> IscsiSession:
    """Let node1 at berlin win the quorum disk."""
    session = await (await cluster.add_host("node1", "berlin", GROUP)).log_in()
    await check_wins(session)
    return session


async def test_owner_without_its_shim_cannot_defend_the_disk(cluster: QuorumSites) -> None:
    host = await cluster.add_host("node1", "berlin", GROUP)
    await scan(await host.log_in(cluster.sites.berlin))
    await check_wins(await host.log_in())

    await host.shim.stop()
    await until_health(cluster, "berlin", "node1 cannot defend the quorum disk: its shim is not connected to berlin")


async def test_standby_is_reported_until_it_could_take_over_or_the_cluster_stops(cluster: QuorumSites) -> None:
    host = await cluster.add_host("node2", "paris", GROUP)
    await host.shim.stop()
    await until_health(cluster, "paris", "^HEALTHY.*\n  Quorum disk quorum: armed, no owner\n$")
    row = "node2  paris  standby  no: its shim is not connected to paris\n"
    await wait_for_output(partial(cluster.sites.paris.cli, "status"), row, status=0)

    owner = await start_owner(cluster)
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: its shim is not connected to paris")
    await until_health(cluster, "berlin", "run on node2: systemctl start pairvol-shim")
    assert host.token in await follow_setup(cluster, "berlin", "node2")
    await host.shim.start()
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: it is not logged in")
    direct = await host.log_in(cluster.sites.berlin)
    await until_health(cluster, "paris", f"^{NODE2_AT_RISK}: it is logged in, but not through its shim")

    await scan(direct)
    session = await host.log_in()
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: it has sent no command to data at paris")
    assert host.token in await follow_setup(cluster, "berlin", "node2")

    await scan(session)
    table = page("target/docs/health.md").blocks
    shown = next(each.text for each in table if each.text.startswith("Cluster ")).partition("\n")[2]
    for site in OTHER_SITE:
        await until_health(cluster, site, "^HEALTHY.*\n  Quorum disk quorum: in sync, owned by .*:node1 at berlin\n$")
        assert f"no witness; the loss of berlin needs a takeover\n{shown}" in await cluster.run("status", site)
    status = (await cluster.sites.cli("berlin", "status", "data", "--json")).json()
    standby = {"name": host.iqn, "site": "paris", "is_owner": False, "can_take_over": True, "reason": ""}
    assert status["clusters"][0]["nodes"][1] == standby

    direct.close()
    await host.shim.stop()
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}")
    assert await send(owner, RELEASE_6) == ScsiStatus.GOOD
    await until_health(cluster, "berlin", "^HEALTHY")


async def test_health_at_the_other_site_knows_a_shim_as_soon_as_it_is_ready(cluster: QuorumSites) -> None:
    await start_owner(cluster)
    host = await cluster.add_host("node2", "paris", GROUP)
    for _ in range(3):  # the periodic sample could hide the bug once
        await host.shim.stop()
        await until_health(cluster, "berlin", "is not connected to paris")
        await host.shim.start()
        await scan(await host.log_in())
        assert "HEALTHY" in await cluster.run("health", "berlin")


async def test_owner_is_reported_until_it_has_attached_a_new_volume(cluster: QuorumSites) -> None:
    owner = await start_owner(cluster)
    await cluster.run(f"volume add logs 1M {GROUP}")
    await follow_setup(cluster, "berlin", "node1")
    await until_health(cluster, "paris", "node1 cannot run the service: it has sent no command to logs at berlin")

    await scan(owner, LOGS_LUN)
    await until_health(cluster, "paris", "^HEALTHY")


async def test_node_needs_a_new_command_after_its_power_cut_but_not_after_a_restart_of_its_array(
    cluster: QuorumSites,
) -> None:
    await start_owner(cluster)
    host = await cluster.add_host("node2", "paris", GROUP)
    await scan(await host.log_in(isid=LINUX_ISID))

    await host.shim.kill()
    await host.shim.start()
    session = await host.log_in(isid=LINUX_ISID)
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: it has sent no command to data at paris")
    await scan(session)
    await until_health(cluster, "berlin", "^HEALTHY")

    await cluster.sites.paris.stop()
    await cluster.sites.paris.start()
    await until_health(cluster, "paris", f"^{NODE2_AT_RISK}: it is not logged in")
    await host.log_in(isid=LINUX_ISID)
    await until_health(cluster, "paris", "^HEALTHY")


async def test_node_needs_a_new_command_to_a_volume_that_it_has_lost_and_regained(cluster: QuorumSites) -> None:
    await start_owner(cluster)
    session = await scan(await (await cluster.add_host("node2", "paris", GROUP)).log_in())

    await cluster.run("host remove node2 --volume data --force")
    await follow_setup(cluster, "berlin", "node2")
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: it has sent no command to data at paris")
    await scan(session)
    await until_health(cluster, "berlin", "^HEALTHY")


async def test_end_of_chap_is_reported_only_for_a_node_that_insists_on_mutual_chap(cluster: QuorumSites) -> None:
    await start_owner(cluster)
    await cluster.run("host set node1 --no-chap --force")
    host = await cluster.add_host("node2", "paris", f"{GROUP} --mutual")  # its shim has both accounts
    await scan(await host.log_in())
    await until_health(cluster, "berlin", "^HEALTHY")

    await cluster.run("host set node2 --no-chap --force")
    await until_health(cluster, "berlin", f"^{NODE2_AT_RISK}: it is logged in with an old CHAP secret")


async def test_node_is_reported_while_any_of_its_sessions_has_an_old_secret(cluster: QuorumSites) -> None:
    await start_owner(cluster)
    old = await cluster.add_host("node2", "paris", GROUP)
    await scan(await old.log_in())
    other_path = await old.log_in(cluster.sites.berlin)
    await cluster.run("host set node2 --mutual --force")  # the node's logins stay valid, because they are one-way
    await until_health(cluster, "berlin", "^HEALTHY")

    finding = f"^{NODE2_AT_RISK}: it is logged in with an old CHAP secret"
    await cluster.run("host set node2 --no-mutual --new-secret --force")
    for site in OTHER_SITE:
        await until_health(cluster, site, finding)

    await old.shim.stop()
    new = await cluster.add_host("node2", "paris", GROUP)
    assert new.token in await follow_setup(cluster, "paris", "node2")
    await scan(await new.log_in())
    await until_health(cluster, "paris", finding)
    other_path.close()
    await until_health(cluster, "paris", "^HEALTHY")

    await cluster.run("host set node1 --new-secret --force")
    await until_health(cluster, "paris", "First move the service to another node. To set up node1")


async def test_volume_leaves_a_running_cluster_only_with_a_confirmation(cluster: QuorumSites) -> None:
    owner = await start_owner(cluster)
    for site, name, text in (
        ("berlin", "data", "leaves the running cluster"),
        ("paris", "quorum", "pairvol group rename"),
    ):
        result = await cluster.sites.cli(site, "volume", "set", name, "--group", "store")
        assert result.status != 0
        assert text in result.error and f"--accept host_disk:cluster/{name}" in result.error

    await cluster.run("volume set data --group cluster --copy-rate 100M")
    await cluster.run("volume set data --group store --accept host_disk:cluster/data --accept data:cluster")
    await cluster.run("volume set data --group cluster")

    assert await send(owner, RELEASE_6) == ScsiStatus.GOOD
    await until_health(cluster, "berlin", "armed, no owner")
    await cluster.run("volume set data --group store --accept data:cluster")


async def test_cluster_on_an_active_active_quorum_disk_runs_while_that_is_reserved(tmp_path: Path) -> None:
    async with quorum_sites(tmp_path, has_witness=True) as cluster:
        await cluster.run("volume add both 1M --quorum --active-active --group shop --lun 5")
        await cluster.run("volume add data 1M --group shop")
        host = await cluster.add_host("node1", "paris", "--volume quorum --group shop")
        owner = await host.log_in(cluster.sites.paris)
        assert await send(owner, RESERVE_6, lun=5) == ScsiStatus.GOOD
        for site in OTHER_SITE:
            assert "--accept host_disk:shop/data" in await refuse(cluster, site, "volume set data --group store")

        assert await send(owner, RELEASE_6, lun=5) == ScsiStatus.GOOD
        await cluster.run("volume set data --group store", "paris")


async def test_standby_that_would_lose_during_a_resync_is_reported(cluster: QuorumSites) -> None:
    owner = await start_owner(cluster)
    standby = await scan(await (await cluster.add_host("node2", "paris", GROUP)).log_in())
    await cluster.run("pair split cluster")
    for block in range(0, 2048, 128):
        assert await send(owner, write_cdb(block, 128), b"x" * 128 * BLOCK, DATA_LUN) == ScsiStatus.GOOD
    await cluster.run("pair throttle data 64K")
    await cluster.run("pair resync data")

    for site in OTHER_SITE:
        await until_health(cluster, site, "(?s)^AT RISK.*node2 cannot take over: data is copying")
    assert await send(standby, RESERVE_6) == ScsiStatus.RESERVATION_CONFLICT

    await cluster.run("pair throttle data unlimited")
    await until_health(cluster, "paris", "^HEALTHY")
    await check_wins(standby)


@pytest.mark.parametrize("survivor", ["berlin", "paris"])
async def test_array_that_continues_alone_advises_no_takeover(cluster: QuorumSites, survivor: str) -> None:
    owner = await start_owner(cluster)
    standby = await scan(await (await cluster.add_host("node2", survivor, GROUP)).log_in())
    await (cluster.sites.paris.kill() if survivor == "berlin" else cluster.sites.berlin.stop())

    cause = "no answer" if survivor == "berlin" else "stopped"
    report = await until_health(cluster, survivor, f"(?s)^AT RISK.*{cause}.*{survivor} has the only current.*")
    assert "takeover" not in report[0]
    assert re.search(f"node2 +{survivor} +standby +yes", await cluster.run("status", survivor))
    if survivor == "berlin":
        assert await send(owner, RELEASE_6) == ScsiStatus.GOOD
    await check_wins(standby)


@pytest.mark.slow
async def test_health_follows_a_tiebreak_and_the_loss_of_the_witness(tmp_path: Path) -> None:
    async with quorum_sites(tmp_path, GROUP, has_witness=True) as cluster:
        berlin = cluster.sites.berlin.process
        paris = cluster.sites.paris.process
        await cluster.run(f"volume add data 1M --active-passive {GROUP}")
        await start_owner(cluster)
        await cluster.run("pair wait cluster protected")
        assert "Cluster cluster: no node at paris has its storage ready" in await cluster.run("status")
        standby = await scan(await (await cluster.add_host("node2", "paris", GROUP)).log_in())
        assert "Cluster cluster: storage protected against the loss of either site" in await cluster.run("status")

        try:
            berlin.send_signal(signal.SIGSTOP)
            for state in ("a tiebreak is deciding", "node1 cannot take over: berlin is not connected"):
                assert "takeover" not in (await until_health(cluster, "paris", f"(?s)^AT RISK.*{state}.*"))[0]
            await check_wins(standby)

            paris.send_signal(signal.SIGSTOP)  # berlin cannot tell this from a cut link
            berlin.send_signal(signal.SIGCONT)
            await until_health(cluster, "berlin", "(?s)^AT RISK.*paris won the tiebreak.*no takeover is needed")
            status = await cluster.run("status")
            assert "node1  berlin  standby  no: paris has won the tiebreak" in status
            assert "unknown: paris is not connected" in status and "last known to be owned by" in status
        finally:
            berlin.send_signal(signal.SIGCONT)
            paris.send_signal(signal.SIGCONT)

        await cluster.run("pair wait cluster protected", "paris")
        assert cluster.sites.witness is not None
        await cluster.sites.witness.kill()
        await until_health(cluster, "paris", "(?s)^AT RISK[^\n]*witness.*not protected")


async def test_writable_split_of_a_data_volume_is_reported_and_keeps_its_primary(cluster: QuorumSites) -> None:
    session = await (await cluster.add_host("node2", "paris", GROUP)).log_in()
    await cluster.run("pair split data --writable --accept data:data")
    await until_health(cluster, "paris", "node2 cannot take over: data is split and writable at paris")
    assert await send(session, RESERVE_6) == ScsiStatus.RESERVATION_CONFLICT
    await follow_advice(cluster, "berlin", "To resume and discard all writes at paris")
    await cluster.run("pair wait data in-sync")
    await check_wins(session)


async def test_health_at_the_other_site_is_current_when_a_command_returns(cluster: QuorumSites) -> None:
    for name in "abcd":  # the periodic sample could hide the bug
        await cluster.run(f"host add iqn.2026-11.org.example:{name} --near berlin --volume quorum")
        assert re.search(f"{name} +berlin +standby +no: it has no access to data", await cluster.run("status", "paris"))


async def test_host_that_can_win_but_lacks_a_volume_of_the_group_is_reported(cluster: QuorumSites) -> None:
    host = await cluster.add_host("node2", "paris", "--volume quorum data")
    await cluster.run(f"host add {host.iqn}-reader --near paris --volume quorum --read-only")
    await cluster.run(f"host add {host.iqn}-backup --near paris --volume data")
    await cluster.run(f"volume add logs 1M --active-passive {GROUP}")
    for site in OTHER_SITE:
        await until_health(cluster, site, f"^{NODE2_AT_RISK}: it has no access to logs")
    assert "logs" in await follow_setup(cluster, "berlin", "node2")
    for site in OTHER_SITE:
        await until_health(cluster, site, "^HEALTHY")


async def test_swap_and_takeover_of_a_data_volume_move_the_group_of_its_quorum_disk(cluster: QuorumSites) -> None:
    session = await (await cluster.add_host("node1", "berlin", GROUP)).log_in()
    await cluster.run("pair swap data --to paris")
    for lun in (QUORUM_LUN, DATA_LUN):
        assert (await cluster.sites.paris.status(lun)).role is PairRole.P_VOL
    await until_health(cluster, "berlin", "^HEALTHY")

    await lose_site(cluster, "paris")
    await cluster.run("pair takeover data --force --owner node1")
    assert (
        ", owner iqn.2026-11.org.example:node1 at berlin\n"
        in (await cluster.sites.cli("berlin", "status", "-v")).output
    )
    await check_wins(session)


@pytest.mark.slow
async def test_advice_repairs_each_state_in_which_no_host_could_continue(cluster: QuorumSites) -> None:
    await cluster.run("volume set cluster --fence data --force")  # which lets one volume swap alone
    await cluster.run("cci pairsplit -S -d quorum")
    await cluster.run("cci paircreate -d quorum --wait --overwrite")
    await until_health(cluster, "berlin", "^AT RISK: quorum: no node can take over: quorum has no owner")
    await follow_advice(cluster, "berlin", "To arm it")
    await until_health(cluster, "berlin", "^HEALTHY")

    await cluster.run("pair swap data --single --to paris")
    await until_health(cluster, "berlin", "^AT RISK: .*the primary of data is not at berlin")
    await follow_advice(cluster, "berlin", "To move it")
    await until_health(cluster, "berlin", "^HEALTHY")

    await cluster.run("volume add second 1M --quorum --local")
    await cluster.run("host add iqn.2026-11.org.example:node1 --volume second")
    await cluster.run("volume set second --active-passive")
    assert "pairvol shim --systemd" in await follow_advice(cluster, "berlin", "If node1 is at berlin")


@pytest.mark.parametrize(
    ("setting", "owner_site", "is_split", "survivor"),
    [
        ("--auto-failover", "berlin", False, "paris"),
        ("--fence data", None, False, "berlin"),
        pytest.param("--auto-failover", None, False, "paris", marks=pytest.mark.slow),
        pytest.param("--auto-failover", None, True, "berlin", marks=pytest.mark.slow),
        pytest.param("--auto-failover", "berlin", True, "paris", marks=pytest.mark.slow),
        pytest.param("--fence data", "berlin", False, "paris", marks=pytest.mark.slow),
        pytest.param("--fence data", "paris", False, "paris", marks=pytest.mark.slow),
        pytest.param("--fence data", "paris", True, "paris", marks=pytest.mark.slow),
    ],
)
async def test_advised_takeover_lets_the_surviving_host_continue(
    cluster: QuorumSites, setting: str, owner_site: str | None, is_split: bool, survivor: str
) -> None:
    await cluster.run(f"volume set cluster {setting} --force")
    lost = OTHER_SITE[survivor]
    hosts = {site: await cluster.add_host(f"{site}-node", site, GROUP) for site in OTHER_SITE}
    sessions = {site: await host.log_in() for site, host in hosts.items()}
    if owner_site is not None:
        await check_wins(sessions[owner_site])
        await cluster.run("pair wait cluster", survivor)
    if is_split:
        await cluster.run("pair split quorum")
    await lose_site(cluster, lost)
    assert (await send(sessions[survivor], RESERVE_6) == ScsiStatus.GOOD) is (owner_site == survivor)

    owner = f", to continue on {survivor}-node" if is_split and owner_site != survivor else ""
    await until_health(cluster, survivor, "^NO SERVICE")
    await follow_advice(cluster, survivor, f"If {lost} is certainly off{owner}")
    await check_wins(sessions[survivor])
    await until_health(cluster, survivor, "^AT RISK")

    await cluster.sites[lost].start()
    returned = await scan(await hosts[lost].log_in())
    await until_health(cluster, lost, f"^HEALTHY.*\n.*owned by {hosts[survivor].iqn} at {survivor}")
    await check_wins(sessions[survivor])
    await check_loses(returned)


async def test_write_to_a_disk_that_has_armed_itself_survives_the_loss_of_its_site(cluster: QuorumSites) -> None:
    old = await (await cluster.add_host("node1", "berlin", GROUP)).log_in()
    new = await (await cluster.add_host("node2", "paris", GROUP)).log_in()
    await check_wins(old)
    await new.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM_LUN, timeout=TIMEOUT_SECONDS)
    await until_health(cluster, "berlin", "Quorum disk quorum: armed, owned by")
    data = b"a" * BLOCK
    assert await send(old, write_cdb(1, 1), data) == ScsiStatus.GOOD
    await lose_site(cluster, "berlin")
    await cluster.run("pair takeover cluster --force --owner node2", "paris")
    await check_wins(new)
    assert (await execute_with_ua_retry(new, QUORUM_LUN, read_cdb(1, 1), b"", BLOCK, TIMEOUT_SECONDS)).data_in == data


@pytest.mark.slow
async def test_takeover_after_the_owner_has_written_the_split_disk_lets_the_host_continue(cluster: QuorumSites) -> None:
    await cluster.run("volume set cluster --fence data --force")  # otherwise data may be stale, and gets a new WWID
    old = await (await cluster.add_host("node1", "berlin", GROUP)).log_in()
    new = await scan(await (await cluster.add_host("node2", "paris", GROUP)).log_in())
    assert (await execute_with_ua_retry(new, QUORUM_LUN, read_cdb(0, 1), b"", BLOCK, TIMEOUT_SECONDS)).data_in
    await check_wins(old)
    await cluster.run("pair wait cluster")
    await cluster.run("pair split quorum")
    assert await write(old) == ScsiStatus.GOOD
    await until_health(cluster, "paris", "^HEALTHY")
    await lose_site(cluster, "berlin")
    await follow_advice(cluster, "paris", "to continue on node2")
    await check_wins(new)
    await cluster.sites.berlin.start()
    await follow_advice(cluster, "paris", "To keep the data of paris")  # the quorum disk has a split brain
    await cluster.run("host remove node1 --force")
    await until_health(cluster, "paris", "^HEALTHY")  # one command has resynced the whole group
    await check_wins(new)
    await cluster.sites.berlin.kill()
    await until_health(cluster, "paris", "Quorum disk quorum: suspended")  # and no longer a split brain


@pytest.mark.slow
async def test_repeated_takeover_changes_the_owner_until_the_site_is_replaced(cluster: QuorumSites) -> None:
    await lose_site(cluster, "berlin")
    await follow_advice(cluster, "paris", "If berlin is certainly off")
    node2 = await cluster.add_host("node2", "paris", GROUP)
    node3 = await cluster.add_host("node3", "paris", GROUP)
    second = await node2.log_in()
    third = await node3.log_in()
    await check_wins(second)
    await check_loses(third)

    assert f"{node2.iqn} loses the quorum disk" in await refuse(cluster, "paris", "pair takeover cluster --owner node3")
    await cluster.run("pair takeover cluster --force --owner node3", "paris")  # although node2's session is open
    await check_wins(third)
    await check_loses(second)

    token = (await cluster.sites.cli("paris", "site", "replace", "berlin", "--json")).json()["token"]
    berlin = cluster.sites.new_machine("berlin")
    await berlin.join(token)
    await berlin.start()
    await until_health(cluster, "berlin", f"^HEALTHY.*\n.*owned by {node3.iqn} at paris")
    await check_wins(third)


@pytest.mark.slow
async def test_registration_is_reported_and_does_not_block_the_takeover(cluster: QuorumSites) -> None:
    session = await (await cluster.add_host("node2", "paris", GROUP)).log_in()
    key = (1).to_bytes(8)
    assert await send(session, _REGISTER_AND_IGNORE, bytes(8) + key + bytes(8)) == ScsiStatus.GOOD
    await until_health(cluster, "berlin", "node2 cannot take over: quorum has persistent registrations")
    await lose_site(cluster, "berlin")
    await follow_advice(cluster, "paris", "If berlin is certainly off")
    assert await send(session, _CLEAR, key + bytes(16)) == ScsiStatus.GOOD
    await check_wins(session)


@pytest.mark.slow
async def test_option_that_would_have_no_effect_is_refused(cluster: QuorumSites) -> None:
    await cluster.run("volume add both 1M --quorum --active-active")
    await cluster.run("volume add log 1M --active-active --group both")
    await cluster.run(f"host add iqn.2026-11.org.example:node1 --near berlin {GROUP}")
    await cluster.run(f"host add iqn.2026-11.org.example:node2 --near paris {GROUP}")
    await cluster.run("host add iqn.2026-11.org.example:backup --near paris --volume data")
    await cluster.run("volume add db 1M --active-passive")
    await cluster.run("pair split db")
    await cluster.run("volume add index 1M --active-passive --group db")
    horctakeover = "cci horctakeover cluster --force --yes-i-know cluster"
    for line, message in (
        ("pair takeover cluster --force --owner node2", "berlin is connected, so the hosts' RESERVE decides"),
        (f"{horctakeover} --owner node2", "berlin is connected"),
        ("pair takeover data --force --incomplete", "--incomplete applies only to a takeover without berlin"),
        (f"{horctakeover} --incomplete", "--incomplete applies only"),
        ("pair split cluster --writable", "--writable does not apply to the quorum disk"),
        ("volume add scratch --quorum --local --file /dev/null --write-protected", "cannot be a quorum disk"),
        ("pair split log --writable", "whose secondary forwards writes"),
        ("cci pairsplit log -rw", "-rw does not apply"),
        ("pair split db --writable", "db is already split without --writable"),
    ):
        assert message in await refuse(cluster, "paris", line)

    await lose_site(cluster, "berlin")
    choice = "--owner iqn.2026-11.org.example:node2"
    for line, message in (
        ("pair takeover cluster --force --owner node1", f"that host's shim uses berlin; use {choice}"),
        ("pair takeover cluster --force --owner backup", f"no host of that name may write quorum; use {choice}"),
        ("pair takeover cluster --force --owner iqn.2026-11.org.example:node9", "no host of that name"),
        ("pair takeover data --single --force --owner node2", "no active/passive quorum disk is selected"),
        ("pair takeover both --force --owner node2", "no active/passive quorum disk is selected"),
        ("pair takeover both --single --force", "group both changes its primary site only as a whole"),
    ):
        assert message in await refuse(cluster, "paris", line)
    assert (await cluster.sites.paris.status(QUORUM_LUN)).role is PairRole.S_VOL
