"""A configuration that conflicts with a stored pair is refused in one line: file, key, both values and the fix."""

from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.pair.states import PairState
from target.configuration.config import parse_config
from target.configuration.pair_parameters import PairParameters, StoredPair, check_stored_pairs, is_volume_replaced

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
    check_stored_pairs(parse_config(CONFIG, "b.toml"), KNOWN)
    assert PairParameters.decode(P0.encode()) == P0


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("quorum = true", "quorum = false", "volumes[0].quorum = false, but pair p0 (PSUS) was created with true"),
        ('size = "2MiB"', 'size = "1MiB"', "volumes[1].size = 1048576, but pair p1 (PAIR) was created with 2097152"),
        ('group = "g"', 'group = "h"', 'b.toml: pairs[0].group = "h", but pair p0 (PSUS) was created with "g"'),
        ('peer_serial = "30095"', 'peer_serial = "30094"', 'b.toml: remote_copy.peer_serial = "30094"'),
        ('file = "d.img"', 'file = "d.img"\nblock = 4096', "b.toml: volumes[1].block = 4096, but pair p1"),
        ('name = "p1"', 'name = "p2"',
         'b.toml: [[pairs]] has no p1, but this array holds a replica of that pair in state PAIR'),
        ('[[pairs]]\nname = "p0"\nvolume = "q"\ngroup = "g"\n', "", '(name = "p0", volume = "q")'),
    ],
)  # fmt: skip
def test_edited_configuration_is_refused_with_the_fix(before: str, after: str, message: str) -> None:
    assert before in CONFIG
    with pytest.raises(UserError) as error:
        check_stored_pairs(parse_config(CONFIG.replace(before, after, 1), "b.toml"), KNOWN)
    assert message in str(error.value) and "pairctl delete" in str(error.value) and "\n" not in str(error.value)


def test_swapped_or_resized_file_is_refused_and_a_replaced_one_is_detected() -> None:
    config = parse_config(CONFIG, "b.toml")
    (p0, _) = config.pairs
    assert not is_volume_replaced(config, p0, P0, KNOWN)
    assert not is_volume_replaced(config, p0, replace(P0, volume="c" * 32), {})
    assert is_volume_replaced(config, p0, replace(P0, volume="c" * 32), KNOWN)
    with pytest.raises(UserError, match=r'volumes\[0\]\.file = "q\.img" is the replica of pair p1, not of p0'):
        is_volume_replaced(config, p0, replace(P0, volume=P1.volume), KNOWN)
    with pytest.raises(UserError, match="has 4096 bytes, but pair p0 was created with 1048576"):
        is_volume_replaced(config, p0, replace(P0, size_bytes=4096), KNOWN)


@pytest.mark.parametrize("text", ["", "{}", "[]", "x", '{"volume": 1}'])
def test_corrupt_stored_parameters_raise_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="invalid stored pair parameters"):
        PairParameters.decode(text)
