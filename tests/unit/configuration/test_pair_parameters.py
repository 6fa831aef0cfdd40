"""A configuration that conflicts with a stored pair is refused in one line: file, key, both values and the fix."""

import pytest
from msgspec.structs import fields

from storage_model.errors import UserError
from storage_model.pair.states import PairState
from target.configuration.pair_parameters import (
    PAIR_KEYS,
    PairParameters,
    StoredPair,
    check_backing_store,
    find_conflicts,
)
from tests.support.configuration import parse_config

CONFIG = """
[array]
serial = "30096"
state_dir = "state"
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:1"
peer_serial = "30095"
[[volumes]]
name = "q"
size = "1MiB"
file = "q.img"
quorum = true
[[volumes]]
name = "d"
size = "2MiB"
file = "d.img"
[[pairs]]
name = "p0"
volume = "q"
group = "g"
[[pairs]]
name = "p1"
volume = "d"
"""
P0 = PairParameters("a" * 32, "q", 1 << 20, 512, True, "g", "30095")
P1 = PairParameters("b" * 32, "d", 2 << 20, 512, False, "p1", "30095")
KNOWN = {"p0": StoredPair(PairState.PSUS, P0), "p1": StoredPair(PairState.PAIR, P1)}


def test_unchanged_configuration_is_accepted() -> None:
    assert not find_conflicts(parse_config(CONFIG, "b.toml"), KNOWN)
    assert PairParameters.decode(P0.encode()) == P0


def test_every_recorded_setting_is_compared() -> None:
    changeable = {"volume", "volume_name", "group"}
    assert set(PAIR_KEYS.values()) == {each.name for each in fields(PairParameters)} - changeable


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("quorum = true", "quorum = false", "volumes[0].quorum = false, but pair p0 (PSUS) was created with true"),
        ('size = "2MiB"', 'size = "1MiB"', "volumes[1].size = 1048576, but pair p1 (PAIR) was created with 2097152"),
        ('peer_serial = "30095"', 'peer_serial = "30094"', 'b.toml: remote_copy.peer_serial = "30094"'),
        ('file = "d.img"', 'file = "d.img"\nblock = 4096', "b.toml: volumes[1].block = 4096, but pair p1"),
        ('file = "d.img"', 'file = "d.img"\nphysical = 4096', "volumes[1].physical = 4096, but pair p1"),
        ('file = "d.img"', 'file = "d.img"\nprovisioning = "full"', 'provisioning = "full", but pair p1'),
        ('volume = "d"', 'volume = "d"\nactive_active = true', "pairs[1].active_active = true, but pair p1"),
        ('name = "p1"', 'name = "p2"',
         'b.toml: [[pairs]] has no p1, but this array holds a replica of that pair in state PAIR'),
        ('[[pairs]]\nname = "p0"\nvolume = "q"\ngroup = "g"\n', "", '(name = "p0", volume = "q")'),
    ],
)  # fmt: skip
def test_edited_configuration_is_refused_with_the_fix(before: str, after: str, message: str) -> None:
    assert before in CONFIG
    conflict, *_ = find_conflicts(parse_config(CONFIG.replace(before, after, 1), "b.toml"), KNOWN).values()
    assert message in str(conflict) and "pairvol cci pairsplit -S" in conflict.fix and "\n" not in str(conflict)


def test_swapped_resized_or_unpaired_replica_is_refused() -> None:
    config = parse_config(CONFIG, "b.toml")
    for volume_id in (P0.volume, "c" * 32):
        check_backing_store(config, config.volumes[0], volume_id, P0.size_bytes, KNOWN)
    with pytest.raises(UserError, match=r'volumes\[0\]\.file = "q\.img" is the replica of pair p1, not of p0'):
        check_backing_store(config, config.volumes[0], P1.volume, P0.size_bytes, KNOWN)
    with pytest.raises(UserError, match="has 4096 bytes, but pair p0 was created with 1048576"):
        check_backing_store(config, config.volumes[0], P0.volume, 4096, KNOWN)
    unpaired = parse_config(CONFIG[: CONFIG.rindex("[[pairs]]")], "b.toml")
    with pytest.raises(UserError, match="is the replica of pair p1, not of an unpaired volume"):
        check_backing_store(unpaired, unpaired.volumes[1], P1.volume, P1.size_bytes, KNOWN)


@pytest.mark.parametrize("text", ["", "{}", "[]", "x", '{"volume": 1}'])
def test_corrupt_stored_parameters_raise_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="not a set of pair parameters"):
        PairParameters.decode(text)
