"""No setting of a volume is lost between its record, its configuration, its backups and the results of commands."""

from dataclasses import replace

import pytest

from storage_model.formats import to_json_value
from target.api.commands.volumes import VolumeSummary
from target.backup.model.protocol import VolumeShape
from target.catalog.settings import Fence, VolumeSettings
from target.configuration.derivation import _derive_pair, derive_volume
from target.configuration.pairs import describe_settings
from target.configuration.site_record import Store, VolumeRecord

STORED = (
    '{"lun":3,"size_bytes":8192,"block":4096,"physical":8192,"is_thin":false,"is_quorum":true,'
    '"mode":"active/passive","group":"shop","fence":"auto","reads":"lease","tuning":{"verify_every":60}}'
)
EXAMPLE = VolumeSettings.decode(STORED)
VARIANTS = [VolumeSettings(0, 512), *(replace(EXAMPLE, fence=fence) for fence in Fence)]


def test_example_leaves_no_setting_at_its_default() -> None:
    assert to_json_value(EXAMPLE).keys() == set(VolumeSettings.__struct_fields__)


def test_record_has_flat_keys_and_rejects_unknown_ones() -> None:
    assert EXAMPLE.encode() == STORED
    with pytest.raises(ValueError, match="unknown field `colour`"):
        VolumeSettings.decode(STORED.replace("group", "colour"))


@pytest.mark.parametrize("settings", VARIANTS)
def test_configuration_has_every_setting(settings: VolumeSettings) -> None:
    record = VolumeRecord(settings, Store(file="db.img"))
    pair = _derive_pair("db", record) if settings.group else None
    assert describe_settings(derive_volume("db", record), pair, settings.size_bytes) == settings


@pytest.mark.parametrize("settings", VARIANTS)
def test_backup_has_every_setting_but_the_lun(settings: VolumeSettings) -> None:
    assert VolumeShape.decode(VolumeShape.of("db", settings).encode()).settings == replace(settings, lun=0)


def test_result_has_every_setting() -> None:
    expected = to_json_value(EXAMPLE) | {"name": "db", "wwid": "36", "size": "8KiB"}
    del expected["is_thin"], expected["is_quorum"]
    assert VolumeSummary.of("db", "36", EXAMPLE).as_json() == expected | {"provisioning": "full", "quorum": True}
