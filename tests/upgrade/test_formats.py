"""A stored or wire format changes only together with its number."""

from pathlib import Path

import msgspec
import pytest

from storage_model.formats import Message, Stored, Uint16
from storage_model.protocol.hello_frames import VERSIONS
from target.backup.model.policy import Policy
from target.backup.model.records import DamageRecord, Manifest
from tests.upgrade.fact import Fact
from tests.upgrade.formats import (
    DELIBERATE_BREAKS,
    NUMBERS,
    describe_formats,
    describe_record,
    find_changes,
    find_unreadable,
)
from tests.upgrade.freeze import check_numbers, is_frozen, record_formats
from tests.upgrade.frozen import ALL_VERSIONS, PREVIOUS_VERSION, FrozenVersion

STEPS = {
    "state": "add a step to STATE_CHAIN in target/migrations/state/steps.py",
    "link": "append a number to VERSIONS in storage_model/protocol/hello_frames.py, and keep speaking the previous one",
    "witness": "add a step to WITNESS_KEYS in target/migrations/witness.py",
    "ceph": "add a step to GATEWAY_RECORD in target/migrations/ceph_record.py",
    "vault": "add a step to VAULT_RECORDS in target/migrations/vault_records.py",
    "api": "raise API_VERSION in target/api/protocol.py, and keep serving the previous paths",
}
HANDLED_CHANGES = {
    **dict.fromkeys(
        ("link FlushFlag.NONE", "link FlushFlag.EARLY", "link FlushFlag.CANCEL"),
        "either flag now causes a plain flush, which suffices because each write of 0.7.0 is durable by itself",
    ),
    "state IntactStore.former_wwid": "it was unused, and the step to format 11 deletes it",
    "state VolumeConfig.default_write_cache": "it came from the environment, and was never a key of a file",
}
"""The declarations that no longer accept all data of the previous release, and the reason why that is safe."""


def test_link_has_only_the_protocol_of_the_previous_release_and_at_most_one_more() -> None:
    previous = PREVIOUS_VERSION.numbers["link"]
    assert VERSIONS in ((previous,), (previous, previous + 1))


@pytest.mark.parametrize("version", [each for each in ALL_VERSIONS if each.formats.exists()], ids=str)
def test_format_is_unchanged_since_its_number_was_frozen(version: FrozenVersion) -> None:
    frozen = version.formats.read_text().splitlines()
    for area, number in version.numbers.items():
        changes = find_changes(frozen, describe_formats(), area)
        if changes and number == NUMBERS[area]:
            advice = (
                f"To change the format: {STEPS[area]}.",
                f"If only a name in the source has changed, and no byte, edit those lines in {version.formats}.",
                'See "Format changes" in storage_model/README.md.',
            )
            pytest.fail("\n".join((f"{area} format {number} has changed:", *changes, *advice)), pytrace=False)


def test_deliberate_breaks_are_those_since_the_previous_release() -> None:
    frozen = PREVIOUS_VERSION.formats.read_text().splitlines()
    assert DELIBERATE_BREAKS.keys() <= set(frozen), "delete the entries that have been released"


def test_data_of_the_previous_release_stays_readable_under_a_new_number() -> None:
    frozen = PREVIOUS_VERSION.formats.read_text().splitlines()
    unreadable = {each for area in NUMBERS for each in find_unreadable(frozen, describe_formats(), area)}
    assert unreadable == set(HANDLED_CHANGES), 'see "Format changes" in storage_model/README.md'


@pytest.mark.parametrize("area", NUMBERS)
def test_removed_declaration_is_a_change_of_its_area_only(area: str) -> None:
    frozen = describe_formats()
    removed = next(line for line in frozen if line.startswith(f"{area} "))
    current = {line: fact for line, fact in frozen.items() if line != removed}
    for each in NUMBERS:
        assert find_changes(frozen, current, each) == ([f"- {removed}"] if each == area else [])


@pytest.mark.parametrize("area", ["state", "link"])
def test_each_record_of_the_catalog_is_frozen_both_as_stored_and_as_sent(area: str) -> None:
    owners = {fact.owner for line, fact in describe_formats().items() if line.startswith(f"{area} ")}
    assert {"Catalog", "Host", "VolumeSettings", "WitnessSettings"} - owners == set()


def test_each_record_in_the_files_of_a_vault_is_frozen_under_the_number_of_the_vault() -> None:
    """A copy of the vault's directory is read without a state directory or a link, so only that number protects it."""
    _, records = msgspec.json.schema_components([Manifest, DamageRecord, Policy])
    owners = {fact.owner for line, fact in describe_formats().items() if line.startswith("vault ")}
    assert {*records, "_LAYOUT", "NODE_BYTES"} - owners == set()


def test_new_command_is_frozen_only_after_it_was_recorded(tmp_path: Path) -> None:
    version = FrozenVersion(tmp_path)
    assert not is_frozen(version)
    version.formats.write_text("".join(f"{line}\n" for line in describe_formats() if "/v1/volume/add" not in line))
    assert not is_frozen(version)
    record_formats(version)
    assert is_frozen(version)


def test_removed_command_cannot_be_frozen_under_the_same_number(tmp_path: Path) -> None:
    previous = FrozenVersion(tmp_path)
    record_formats(previous)
    check_numbers(previous)

    previous.formats.write_text("\n".join([*describe_formats(), "api /v1/volume/shrink: changes"]))
    with pytest.raises(SystemExit, match="incompatible change of api;"):
        check_numbers(previous)


def declare(base: type, **fields: object) -> dict:
    """Return the facts of a format whose fields are given as a type, or as (type, default)."""
    types = {name: each[0] if isinstance(each, tuple) else each for name, each in fields.items()}
    defaults = {name: each[1] for name, each in fields.items() if isinstance(each, tuple)}
    kind = type(base)("Sample", (base,), {"__annotations__": types, **defaults}, frozen=True)
    return {f"link {fact.owner}{fact.text}": fact for fact in describe_record(kind)}


@pytest.mark.parametrize(
    ("base", "fields", "is_compatible"),
    [
        (Message, {"size": int, "port": (int, 1)}, True),
        (Message, {"size": int, "port": (int, 1), "new": (str, "")}, True),
        (Stored, {"size": int, "port": (int, 1), "new": (str, "")}, False),
        (Message, {"new": str, "size": int, "port": (int, 1)}, False),
        (Message, {"size": int}, False),
        (Message, {"size": Uint16, "port": (int, 1)}, False),
        (Message, {"size": int, "port": (int, 2)}, False),
    ],
)
def test_only_a_new_optional_field_of_a_message_is_compatible(base: type, fields: dict, is_compatible: bool) -> None:
    changes = find_changes(declare(base, size=int, port=(int, 1)), declare(base, **fields), "link")
    assert (not changes) == is_compatible


@pytest.mark.parametrize(
    ("default", "is_compatible"), [('{"a": [], "b": 1}', True), ('{"a": [1], "b": 1}', False), ('{"b": 1}', False)]
)
def test_default_of_an_api_object_may_only_gain_fields(default: str, is_compatible: bool) -> None:
    fact = Fact("/v1/sample", f".result: object = {default}", is_optional=True)
    current = {f"api {fact.owner}{fact.text}": fact}
    changes = find_changes(['api /v1/sample.result: object = {"a": []}'], current, "api")
    assert (not changes) == is_compatible


@pytest.mark.parametrize("base", [Message, Stored])
@pytest.mark.parametrize(
    ("fields", "unreadable"),
    [
        ({"size": int, "new": (str, "")}, set()),
        ({"size": int, "new": str}, {"link Sample.new"}),
        ({"size": Uint16}, {"link Sample.size"}),
        ({}, {"link Sample.size"}),
    ],
)
def test_only_a_new_field_with_a_default_keeps_old_data_readable(base: type, fields: dict, unreadable: set) -> None:
    assert find_unreadable(declare(base, size=int), declare(base, **fields), "link") == unreadable
