"""The configuration changes that a reload may apply to a running array."""

from dataclasses import replace
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.pair.states import FenceLevel
from storage_model.standards.scsi_target_port_groups import AccessState
from target.configuration.config import ArrayConfig
from target.configuration.monitoring import EventsConfig
from target.configuration.pairs import PairConfig
from target.configuration.portals import PortalGroupConfig
from target.configuration.reload import (
    access_state_changes,
    changed_copy_rates,
    check_new_size,
    pair_changes,
    volume_changes,
)
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.schema import Origin
from target.configuration.volumes import VolumeConfig

A, B, C = (
    VolumeConfig(name=name, lun=lun, size_bytes=1 << 20, file=f"{name}.img", ldev=lun + 1)
    for lun, name in enumerate("abc")
)
OLD = ArrayConfig(
    iqn="iqn.2026-11.org.example:a",
    serial="30095",
    portals=(Address("127.0.0.1", 3260),),
    volumes=(A, B),
    remote_copy=RemoteCopyConfig(listen=Address("127.0.0.1", 1), peer=Address("127.0.0.1", 2), peer_serial="30096"),
    pairs=(PairConfig(name="p", group="p", volume="b", fence=FenceLevel.DATA),),
    origin=Origin("f.toml"),
    portal_groups=(PortalGroupConfig(tag=2, portals=(Address("127.0.0.1", 3270),)),),
)


def test_unchanged_configuration_retains_all_volumes() -> None:
    changes = volume_changes(OLD, OLD)
    assert (changes.retained, changes.added, changes.removed) == ((A, B), (), ())


def test_volumes_can_be_added_removed_and_grown() -> None:
    grown = replace(B, size_bytes=B.size_bytes)
    changes = volume_changes(OLD, replace(OLD, volumes=(grown, C)))
    assert (changes.retained, changes.added, changes.removed) == ((grown,), (C,), (A,))
    assert (
        volume_changes(OLD, replace(OLD, volumes=(replace(A, size_bytes=1 << 21), B))).retained[0].size_bytes == 1 << 21
    )


def test_copy_rates_may_change() -> None:
    new = replace(OLD, copy_rate=1 << 20, pairs=(replace(OLD.pairs[0], copy_rate=2 << 20),))
    assert volume_changes(OLD, new).retained == (A, B)
    assert changed_copy_rates(OLD, new) == {"p": 2 << 20}
    assert changed_copy_rates(new, OLD) == {"p": None}
    assert changed_copy_rates(new, new) == {}


def test_changing_a_pair_leaves_the_rest_of_its_group_attached() -> None:
    p, q, r = (
        PairConfig(name=name, group=group, volume=name, fence=FenceLevel.NEVER)
        for name, group in (("p", "g"), ("q", "g"), ("r", "r"))
    )
    old = replace(OLD, pairs=(p, r))

    def changes(*pairs: PairConfig) -> tuple[str, str]:
        found = pair_changes(old, replace(OLD, pairs=pairs))
        return "".join(pair.name for pair in found.removed), "".join(pair.name for pair in found.added)

    assert changes(r, p) == changes(replace(p, copy_rate=1 << 20), r) == ("", "")
    assert changes(p) == ("r", "")
    assert changes(p, q, r) == ("", "q")
    assert changes(p, replace(r, is_active_active=True)) == ("r", "r")
    assert changes(p, replace(r, group="g", fence=FenceLevel.DATA)) == ("", "")


def test_lun_can_be_reassigned_to_another_volume() -> None:
    changes = volume_changes(OLD, replace(OLD, volumes=(B, replace(C, lun=A.lun))))
    assert [volume.name for volume in (*changes.added, *changes.removed)] == ["c", "a"]


@pytest.mark.parametrize(
    ("changed", "what"),
    [
        ({"iqn": "iqn.2026-11.org.example:b"}, "array.iqn cannot change"),
        ({"serial": "30099"}, "array.serial cannot change"),
        ({"state_dir": "elsewhere"}, "array.state_dir cannot change"),
        ({"events": EventsConfig(url="mqtt://h")}, "events.broker cannot change"),
        ({"remote_copy": None}, "[remote_copy] cannot be removed"),
        ({"portals": ()}, "portal group 1 cannot be added or removed"),
        ({"portal_groups": ()}, "portal group 2 cannot be added or removed"),
        (
            {"portal_groups": (*OLD.portal_groups, PortalGroupConfig(tag=3, portals=(Address("h", 1),)))},
            "group 3 cannot be added",
        ),
        ({"volumes": (replace(A, block_length=4096), B)}, "block of volume a cannot change"),
        ({"volumes": (replace(A, lun=9), B)}, "or set lun = 0 and ldev = 1 to keep the current numbers"),
        ({"volumes": (replace(A, file="z.img"), B)}, "file of volume a cannot change"),
        ({"volumes": (replace(A, write_protected=True), B)}, "write_protected of volume a cannot change"),
        ({"volumes": (B, replace(C, file=A.file))}, "volume c has the file of a, which is still served"),
    ],
)
def test_change_of_a_fixed_setting_is_rejected(changed: dict[str, Any], what: str) -> None:
    with pytest.raises(UserError) as caught:
        volume_changes(OLD, replace(OLD, **changed))
    assert str(caught.value).startswith("f.toml: ") and what in str(caught.value)
    assert "\n" not in str(caught.value)


def test_only_alua_states_changed_in_the_file_are_applied() -> None:
    """A state that a host has set survives the reload if the value in the file is unchanged."""
    standby = (replace(OLD.portal_groups[0], access_state=AccessState.STANDBY),)
    assert access_state_changes(OLD, OLD) == {}
    assert access_state_changes(OLD, replace(OLD, portal_groups=standby)) == {2: AccessState.STANDBY}
    assert access_state_changes(replace(OLD, portal_groups=standby), OLD) == {2: AccessState.ACTIVE_OPTIMIZED}


MIB = 1 << 20
SIZELESS = replace(A, size_bytes=None)


@pytest.mark.parametrize(
    ("config", "file_bytes", "size"),
    [
        (A, MIB, MIB),
        (SIZELESS, MIB, MIB),
        (SIZELESS, 2 * MIB, 2 * MIB),
        (replace(A, size_bytes=2 * MIB), MIB, 2 * MIB),
        (replace(A, size_bytes=2 * MIB), 2 * MIB, 2 * MIB),
    ],
)
def test_volume_grows_to_the_configured_or_file_size(config: VolumeConfig, file_bytes: int, size: int) -> None:
    assert check_new_size(config, MIB, file_bytes, "f.toml") == size


@pytest.mark.parametrize(
    ("config", "file_bytes", "what"),
    [
        (
            replace(A, size_bytes=MIB // 2),
            MIB,
            "volume a cannot shrink from 1048576 to 524288 bytes; restore the previous size",
        ),
        (SIZELESS, MIB // 2, "volume a cannot shrink from 1048576 to 524288 bytes; restore the previous size"),
        (A, 2 * MIB, "volume a is configured with 1048576 bytes, but its file has 2097152; increase size"),
        (
            SIZELESS,
            MIB + 100,
            "volume a: 1048676 bytes are not a whole number of 512-byte blocks; add a unit, or use 1049088",
        ),
    ],
)
def test_shrinking_or_inconsistent_size_is_rejected(config: VolumeConfig, file_bytes: int, what: str) -> None:
    with pytest.raises(UserError) as caught:
        check_new_size(config, MIB, file_bytes, "f.toml")
    assert str(caught.value) == f"f.toml: {what}"
