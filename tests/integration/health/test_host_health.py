"""The health of hosts that have an active/active volume at one site only. Both arrays run in the test's process."""

from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.pair_client import send_pair_control
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from target.api.health_report import Kind
from target.array.array import Array
from target.configuration.config import ArrayConfig
from target.health import monitor as health
from target.iscsi.access import AccessRule
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import ScsiTask
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_reload import started_array
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.configuration import parse_config
from tests.support.management import connect_admin

pytestmark = pytest.mark.slow

NODE = ITNexus("iqn.2026-11.org.example:node", bytes(6))
SITE = """
array = {{ site = "{site}", serial = "{serial}", portals = ["127.0.0.1:0"], state_dir = "{state}" }}
volumes = [{{ name = "db", size = "1MiB", file = "{state}/db.img" }}]
pairs = [{{ name = "db", volume = "db", active_active = true }}]
[remote_copy]
listen = "127.0.0.1:{port}"
peer = "127.0.0.1:{peer[port]}"
peer_serial = "{peer[serial]}"
peer_site = "{peer[site]}"
"""


def configure_sites(directory: Path) -> list[ArrayConfig]:
    serials = {"berlin": 30095, "paris": 30096}
    sites = [{"site": site, "serial": serial, "port": free_port()} for site, serial in serials.items()]
    texts = (SITE.format(**own, state=directory / str(own["site"]), peer=peer) for own, peer in (sites, sites[::-1]))
    return [parse_config(text, "site.toml") for text in texts]


def get_peer_facts(array: Array) -> bytes:
    assert array.peer is not None
    return array.peer.received_facts


async def use_volume(array: Array) -> None:
    array.server.nexus_established(NODE)
    await array.server.execute(ScsiTask(NODE, 0, 1, TEST_UNIT_READY, b"", 0))


async def until_findings(array: Array, *expected: tuple[Kind, str]) -> None:
    def list_findings() -> list[tuple[Kind, str]]:
        kinds = Kind.HOST_AT_ONE_SITE, Kind.HOST_NOT_ADMITTED, Kind.COPYING, Kind.NOT_CREATED
        return [(each.kind, each.site) for each in array.health().findings if each.kind in kinds]

    await wait_until(lambda: list_findings() == list(expected), within=20, what=f"the findings {expected}")


async def test_host_without_failover_is_reported_after_a_delay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "SAMPLE_SECONDS", 0.02)
    monkeypatch.setattr(health, "ACCESS_CHANGE_SECONDS", 30.0)
    at_berlin, at_paris = configure_sites(tmp_path)
    async with started_array(at_berlin) as berlin, started_array(at_paris) as paris:
        controls = [*berlin.volumes.list_controls(["db"]), *paris.volumes.list_controls(["db"])]
        await wait_until(lambda: all(each.replica.is_connected for each in controls), what="the link")
        session = await connect_admin(tmp_path / "berlin")
        await send_pair_control(session, 0, PairControlOut(PairOut.CREATE, PairOption.NO_COPY), b"", 20)
        await session.logout()
        await use_volume(berlin)
        await wait_until(lambda: NODE.initiator_name.encode() in get_peer_facts(paris), what="the report of the host")
        await until_findings(paris)
        monkeypatch.setattr(health, "SECOND_LOGIN_SECONDS", 0.0)
        await until_findings(paris, (Kind.HOST_AT_ONE_SITE, "paris"))
        await use_volume(paris)
        await until_findings(paris)
        await berlin.server.nexus_lost(NODE)
        await until_findings(berlin, (Kind.HOST_AT_ONE_SITE, "berlin"))

        await paris.server.nexus_lost(NODE)
        rule = AccessRule(NODE.initiator_name, mask=LunMask(frozenset({0})))
        paris.portal.access.rules = (replace(rule, mask=LunMask(frozenset())),)
        berlin.portal.access.rules = (rule,)
        await wait_until(lambda: b'"access":[' not in get_peer_facts(berlin), what="the report of the change")
        await until_findings(berlin)
        monkeypatch.setattr(health, "ACCESS_CHANGE_SECONDS", 0.0)
        await until_findings(berlin, (Kind.HOST_NOT_ADMITTED, "paris"))
