"""The groups of hand-written volumes."""

import pytest

from storage_model.errors import UserError
from target.catalog.groups import Groups
from tests.support.configuration import parse_config

CONFIG = """
[array]
serial = "30095"
state_dir = "state"

[remote_copy]
listen = "127.0.0.1:3261"
peer = "127.0.0.1:3262"
peer_serial = "30096"

[[volumes]]
name = "tables"
size = "1MiB"
group = "wiki"

[[volumes]]
name = "journal"
size = "1MiB"
group = "wiki"
"""


def test_name_selects_a_local_group_or_one_of_its_volumes() -> None:
    groups = Groups(parse_config(CONFIG, "array.toml").list_members())
    assert [each.volume for each in groups.select("wiki")] == ["journal", "tables"]
    assert [each.volume for each in groups.select("tables")] == ["tables"]


def test_volume_with_a_pair_has_no_group_of_its_own() -> None:
    with pytest.raises(UserError, match=r"group is set, but the volume has a pair; move the key"):
        parse_config(CONFIG + '[[pairs]]\nname = "tables"\nvolume = "tables"\n', "array.toml")
