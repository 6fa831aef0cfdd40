"""The nodes of a cluster, in the states that ``test_quorum_health.py`` does not reach with real processes."""

from dataclasses import replace
from typing import Any

import pytest

from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.health_report import Health, Kind, Level
from target.api.site_facts import LinkFacts, QuorumHost, Service, SiteFacts, VolumeFacts
from target.health.cli.view import present_status
from target.health.evaluate import evaluate_health
from tests.support.health import P_VOL
from tests.support.terminal import draw

HOMES = {"iqn.a:node1": "berlin", "iqn.a:node2": "paris", "iqn.a:node3": "berlin"}
DISK = replace(P_VOL, state=PairState.PAIR, owner=ITNexus("iqn.a:node1", ANY_ISID), owner_serial=P_VOL.serial)
DATA = replace(P_VOL, state=PairState.PAIR, flags=StatusFlag.LINK_UP, pair_name="data", volume_name="data")


def describe_host(name: str, *, is_near: bool) -> QuorumHost:
    return QuorumHost(name, is_near, needs_shim=True, is_shim_connected=is_near, is_logged_in=True, is_relayed=is_near)


def evaluate(disk: PairStatus, data: PairStatus, now: float = 0.0, **of_hosts: Any) -> Health:
    """Return the health at berlin, with all nodes running. ``of_hosts`` replaces fields of each QuorumHost."""

    def list_volumes(site: str) -> tuple[VolumeFacts, ...]:
        hosts = tuple(replace(describe_host(name, is_near=home == site), **of_hosts) for name, home in HOMES.items())
        volumes = []
        for lun, status in enumerate((disk, data)):
            service = Service[status.host_service.name] if site == "berlin" else Service.READ_WRITE
            volumes.append(VolumeFacts(status.volume_name, lun, 1, status.pair_name, service, quorum_hosts=hosts))
        return tuple(volumes)

    link = LinkFacts("paris", disk.peer_serial, StatusFlag.LINK_UP in disk.flags)
    berlin = SiteFacts("berlin", disk.serial, list_volumes("berlin"), link)
    paris = SiteFacts("paris", disk.peer_serial, list_volumes("paris")) if link.is_up else None
    return evaluate_health(berlin, paris, {each.pair_name: each for each in (disk, data)}, now)


def list_reasons(health: Health) -> list[str]:
    return [node.reason for node in health.clusters[0].nodes]


def disconnect(status: PairStatus, service: HostService) -> PairStatus:
    return replace(status, state=PairState.PSUE, flags=status.flags & ~StatusFlag.LINK_UP, host_service=service)


def test_node_with_paths_to_one_site_is_advised_to_run_its_setup_script() -> None:
    node = "iqn.a:node1"
    disk = VolumeFacts(DISK.volume_name, 0, 1, DISK.pair_name, quorum_hosts=(describe_host(node, is_near=True),))
    data = VolumeFacts("data", 1, 1, "data", hosts=(node,), single_site_hosts=(node,))
    berlin = SiteFacts("berlin", DISK.serial, (disk, data), LinkFacts("paris", DISK.peer_serial, is_up=True))
    paris = SiteFacts("paris", DISK.peer_serial, (replace(disk, quorum_hosts=()), VolumeFacts("data", 1, 1, "data")))
    statuses = {DISK.pair_name: DISK, "data": replace(DATA, is_active_active=True)}

    findings = evaluate_health(berlin, paris, statuses, 0.0).findings

    (finding,) = (each for each in findings if each.kind is Kind.HOST_AT_ONE_SITE)
    assert "--script" in finding.fixes[0].command


def test_host_in_the_report_of_release_0_5_has_no_unused_lun_and_no_old_secret() -> None:
    host = QuorumHost.decode(b'{"name": "iqn.a:node2", "needs_shim": true, "is_logged_in": true}')
    assert not host.unused_luns and not host.has_old_secret


@pytest.mark.parametrize(
    ("fields", "reason"),
    [({"unused_luns": (1,)}, "it has sent no command to data"), ({"luns": (0,)}, "it has no access to data")],
)
def test_node_of_a_hand_written_rule_without_shim_needs_each_volume_too(fields: dict[str, Any], reason: str) -> None:
    health = evaluate(DISK, DATA, needs_shim=False, **fields)
    assert [each.startswith(reason) for each in list_reasons(health)] == [True] * len(HOMES)
    assert {fix.command for each in health.findings for fix in each.fixes} == {"iscsiadm -m session --rescan"}


def test_copy_of_a_data_volume_blocks_only_the_nodes_of_the_secondary_site() -> None:
    assert list_reasons(evaluate(DISK, replace(DATA, state=PairState.COPY))) == ["", "data is copying", ""]


def test_copy_of_the_quorum_disk_blocks_all_nodes_but_the_owner() -> None:
    health = evaluate(replace(DISK, state=PairState.COPY), DATA)
    assert "node2, node3 cannot take over: quorum is copying" in [each.text for each in health.findings]


def test_second_quorum_disk_from_an_earlier_release_is_reported() -> None:
    (finding,) = evaluate(DISK, replace(DATA, flags=DISK.flags)).findings
    assert finding.text == "node2, node3 cannot take over: data is a second quorum disk"
    assert finding.fixes[0].command == "pairvol volume set data --group NEW_GROUP"


def test_rival_at_a_primary_that_had_no_arbiter_needs_a_takeover_that_names_it() -> None:
    health = evaluate(disconnect(DISK, HostService.READ_WRITE), disconnect(DATA, HostService.READ_WRITE))
    assert health.level is Level.AT_RISK
    assert list_reasons(health) == ["", "paris is not connected", "a new owner needs the vote of paris"]
    assert health.findings[-1].fixes[0].command == "pairvol pair takeover qgrp --owner iqn.a:node3"


@pytest.mark.parametrize(
    ("service", "level"), [(HostService.READ_WRITE, Level.AT_RISK), (HostService.READ_ONLY, Level.NO_SERVICE)]
)
def test_fence_level_is_an_outage_only_if_it_blocks_the_data_of_the_owner(service: HostService, level: Level) -> None:
    assert evaluate(disconnect(DISK, HostService.READ_ONLY), disconnect(DATA, service)).level is level


def test_offline_secondary_of_a_cluster_that_runs_at_the_peer_is_no_outage() -> None:
    offline = [
        replace(each, role=PairRole.S_VOL, state=PairState.PSUE, host_service=HostService.OFFLINE)
        for each in (DISK, DATA)
    ]
    health = evaluate(offline[0], offline[1])
    assert health.level is Level.AT_RISK
    assert list_reasons(health)[2] == "quorum is offline at berlin"


@pytest.mark.parametrize(("seconds", "level"), [(2, Level.AT_RISK), (11, Level.NO_SERVICE)])
def test_takeover_is_advised_only_once_a_tiebreak_is_stuck(seconds: int, level: Level) -> None:
    disk, data = (
        replace(disconnect(each, HostService.HELD), protection=Protection.DISCONNECTED) for each in (DISK, DATA)
    )
    health = evaluate(disk, data, seconds)
    assert health.level is level
    assert ("pair takeover" in str(health.findings)) is (level is Level.NO_SERVICE)


def test_long_reason_is_wrapped_to_80_columns() -> None:
    name = "x" * 48
    lines = draw(present_status(evaluate(DISK, replace(DATA, state=PairState.COPY, volume_name=name))), 80)
    row = lines.index(f"node2  paris   standby  no: {name} is")
    assert lines[row + 1] == f"{'':24}copying"
