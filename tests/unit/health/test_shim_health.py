"""The health of a volume whose WWID has changed under the control session of a shim."""

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from target.api.health_report import Kind
from target.scsi.unit.logical_unit import UnitIdentity
from tests.support.array_reload import started_array
from tests.support.configuration import load_configuration


async def test_stale_lun_mapping_is_a_finding_for_a_host_but_not_for_a_shim() -> None:
    async with started_array(load_configuration(["--portal=127.0.0.1:0", "--volume=1MiB"])[0]) as array:
        for name, kinds in ((SHIM_INITIATOR_NAME.format("a"), []), ("iqn.2026-11.org.a:a", [Kind.STALE_LUN_MAPPING])):
            nexus = ITNexus(name, bytes(6))
            array.server.nexus_established(nexus)
            array.server.attachments.record_use(nexus, array.units[0])
            array.server.stale_hosts.set_identity(array.units[0], UnitIdentity(name))
            assert [finding.kind for finding in array.health().findings] == kinds
