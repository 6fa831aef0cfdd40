"""A database is read with its log, without a change or a copy of any file."""

import shutil
import sqlite3
import tempfile
from contextlib import closing

import pytest

from target.migrations.database_reading import open_read_only


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_database_of_a_killed_array_is_read_without_a_file(tmp_path, monkeypatch, is_checkpointed):
    left = tmp_path / "left"
    left.mkdir()
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as writer:
        writer.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (7)")
        if is_checkpointed:
            writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        for name in "db", "db-wal":
            shutil.copy(tmp_path / name, left)
    monkeypatch.setattr(tempfile, "tempdir", str(left))

    def list_files():
        return {path.name: path.read_bytes() for path in left.iterdir()}

    before = list_files()
    with closing(open_read_only(left / "db")) as database:
        assert database.execute("SELECT x FROM t").fetchall() == [(7,)]
        assert list_files() == before
    assert list_files() == before
