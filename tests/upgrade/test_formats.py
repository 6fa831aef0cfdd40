"""A stored or wire format changes only together with its format number and a new frozen version.

Until the first version is frozen, formats may change freely.
"""

from pathlib import Path

import msgspec
import pytest

from storage_model.formats import Message, Stored, Uint16
from target.backup.model.policy import Policy
from target.backup.model.records import DamageRecord, Manifest
from tests.upgrade.fact import Fact
from tests.upgrade.formats import NUMBERS, describe_formats, describe_record, find_changes
from tests.upgrade.freeze import is_frozen, record_additions
from tests.upgrade.frozen import FrozenVersion

FREEZE = "run python -m tests.upgrade.freeze, and commit the new directory"
STEPS = {
    "state": "append the migration to _MIGRATIONS in target/state/metadata_store.py",
    "link": "append a number to VERSIONS in storage_model/protocol/hello_frames.py, and keep speaking the previous one",
    "witness": "raise FORMAT_VERSION in target/replication/witness/key_file.py, and keep reading the previous files",
    "ceph": "raise FORMAT_VERSION in target/ceph/record.py, and keep reading the previous record",
    "vault": "raise FORMAT_VERSION in target/backup/model/records.py, and keep reading the previous files",
    "api": "raise API_VERSION in target/api/protocol.py, and keep serving the previous paths",
}


def test_current_format_numbers_are_frozen_if_any_version_is() -> None:
    frozen = FrozenVersion.list_all()
    assert not frozen or FrozenVersion.of(NUMBERS) in frozen, f"a format number has changed: {FREEZE}"


@pytest.mark.parametrize("area", NUMBERS)
def test_format_is_unchanged_since_its_number_was_frozen(area: str) -> None:
    for version in (each for each in FrozenVersion.list_all() if each.numbers.get(area) == NUMBERS[area]):
        if changes := find_changes(version.formats.read_text().splitlines(), describe_formats(), area):
            advice = (
                f"To change the format: {STEPS[area]}; then {FREEZE}.",
                f"If only a name in the source has changed, and no byte, edit those lines in {version.formats}.",
                'See "Format changes" in storage_model/README.md.',
            )
            pytest.fail("\n".join((f"{area} format {NUMBERS[area]} has changed:", *changes, *advice)), pytrace=False)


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
    record_additions(version)
    assert is_frozen(version)


def test_removed_command_is_not_recorded(tmp_path: Path) -> None:
    version = FrozenVersion(tmp_path)
    version.formats.write_text(frozen := "\n".join([*describe_formats(), "api /v1/volume/shrink: changes"]))
    with pytest.raises(SystemExit, match="incompatible change of api;"):
        record_additions(version)
    assert version.formats.read_text() == frozen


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
