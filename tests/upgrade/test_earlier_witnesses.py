"""The state directory of the built-in witness of each release: its keys, its certificate and its token."""

import asyncio
import os
import sqlite3
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import WitnessToken
from target.management.setup.witness_access import check_built_in_witness, resolve_token
from target.management.setup.witness_service import WitnessDirectory
from target.migrations.witness import WITNESS_KEYS as CHAIN
from target.replication.witness.key_file import FILE_NAME, KeyDatabase
from target.replication.witness.server import WitnessServer
from tests.upgrade.standalone_samples import EMBEDDED_WITNESS, WITNESS_KEYS, Sample

pytestmark = pytest.mark.sample("one case")

RELEASES = Sample.WITNESS.list_releases()


def read_keys(state: Path) -> dict[str, str]:
    with closing(KeyDatabase(state)) as database:
        return {key.decode(): value.decode() for key, value in database.keys.items()}


def execute(state: Path, statement: str, *values: object) -> None:
    with closing(sqlite3.connect(state / FILE_NAME)) as database, database:
        database.execute(statement, values)


@pytest.mark.parametrize("release", RELEASES)
def test_witness_that_is_upgraded_in_place_keeps_its_keys(release: str, tmp_path: Path) -> None:
    state, _ = Sample.WITNESS.unpack(release, tmp_path)
    if release != EMBEDDED_WITNESS:  # hide that tar has written the file, because a witness discards restored keys
        execute(state, "UPDATE last_commit SET id = ?, time = ?", os.stat(state / FILE_NAME).st_ino, time.time() + 60)
    for _ in range(2):
        assert read_keys(state) == WITNESS_KEYS


@pytest.mark.parametrize("release", [each for each in RELEASES if each != EMBEDDED_WITNESS])
async def test_token_of_an_earlier_witness_still_logs_in(release: str, tmp_path: Path) -> None:
    state, text = Sample.WITNESS.unpack(release, tmp_path)
    directory = WitnessDirectory(state)
    assert directory.read_token().encode() == text

    server = WitnessServer(state, credentials=directory._load_credentials(directory._require()))
    await server.start()
    try:
        token = replace(WitnessToken.decode(text), address=Address(*server.address))
        await asyncio.to_thread(lambda: check_built_in_witness(token, resolve_token(token)))
    finally:
        await server.stop()


def test_conversion_that_fails_before_its_commit_can_be_repeated(tmp_path: Path) -> None:
    state, _ = Sample.WITNESS.unpack(EMBEDDED_WITNESS, tmp_path)
    step = CHAIN.steps[0]

    def fail_afterwards(database: sqlite3.Connection) -> None:
        step(database)
        raise sqlite3.OperationalError("database or disk is full")

    with patch.dict(CHAIN.steps, {0: fail_afterwards}), pytest.raises(UserError, match="disk is full"):
        KeyDatabase(state)
    with closing(sqlite3.connect(state / FILE_NAME)) as database:
        assert database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall() == [("keys",)]
    assert read_keys(state) == WITNESS_KEYS


def test_directory_of_a_later_witness_is_refused_and_untouched(tmp_path: Path) -> None:
    state, _ = Sample.WITNESS.unpack(RELEASES[-1], tmp_path)
    execute(state, "PRAGMA user_version = 1000")
    before = {each: each.read_bytes() for each in state.rglob("*") if each.is_file()}

    directory = WitnessDirectory(state)
    for command in (
        lambda: directory.prepare(port=1),
        directory.rotate,
        directory.read_token,
        lambda: read_keys(state),
    ):
        with pytest.raises(UserError, match=r"a later version of pairvol \(format 1000, "):
            command()
    assert {each: each.read_bytes() for each in state.rglob("*") if each.is_file()} == before
