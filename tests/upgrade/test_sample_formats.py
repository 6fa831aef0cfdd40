"""Each format number of a vault, a witness and a Ceph record has a sample, and each earlier one a migration."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from target.migrations.ceph_record import GATEWAY_RECORD
from target.migrations.vault_records import VAULT_RECORDS
from target.migrations.witness import WITNESS_KEYS
from tests.upgrade.formats import NUMBERS
from tests.upgrade.standalone_samples import UNRELEASED, Sample

_CHAINS = {Sample.VAULT: VAULT_RECORDS, Sample.WITNESS: WITNESS_KEYS, Sample.CEPH: GATEWAY_RECORD}


def read_numbers(sample: Sample, release: str, directory: Path) -> set[int]:
    if sample is Sample.CEPH:
        return {json.loads(json.loads(sample.locate(release).read_text())["record"])["format"]}

    directory.mkdir()
    state, _ = sample.unpack(release, directory)
    if sample is Sample.VAULT:  # the unnumbered one has no such files
        return {int(each.read_text().split()[1]) for each in state.glob("vault/*/policy.a")}
    with closing(sqlite3.connect(state / "keys.sqlite")) as database:
        return set(database.execute("PRAGMA user_version").fetchone())


@pytest.mark.parametrize("sample", _CHAINS, ids=lambda sample: sample.name.lower())
def test_samples_have_exactly_the_formats_that_this_checkout_opens(sample: Sample, tmp_path: Path) -> None:
    area = sample.name.lower()
    numbers = set().union(*(read_numbers(sample, each, tmp_path / each) for each in sample.list_releases()))
    command = f"python -m tests.upgrade.writers.standalone_samples {UNRELEASED} --only {area}"
    assert max(numbers) == NUMBERS[area], f"a new format needs a sample: run {command}"
    assert numbers == {*_CHAINS[sample].steps, NUMBERS[area]}, "each earlier format needs a step in target/migrations"
