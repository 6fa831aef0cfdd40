"""A database is read with its log, without a change or a copy of any file."""

import shutil
import sqlite3
import tempfile
from contextlib import closing

import pytest

from target.migrations.database_reading import open_read_only

WAL_HEADER_BYTES = 32


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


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

    before = read_files(left)
    with closing(open_read_only(left / "db")) as database:
        assert database.execute("SELECT x FROM t").fetchall() == [(7,)]
        assert read_files(left) == before
    assert read_files(left) == before


@pytest.mark.parametrize("log_bytes", [WAL_HEADER_BYTES, -1], ids=["header only", "torn commit"])
def test_log_without_a_commit_is_not_deleted(tmp_path, log_bytes):
    left = tmp_path / "left"
    left.mkdir()
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as writer:
        writer.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (7)")
        writer.executescript("PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t VALUES (8)")
        shutil.copy(tmp_path / "db", left)
        (left / "db-wal").write_bytes((tmp_path / "db-wal").read_bytes()[:log_bytes])

    before = read_files(left)
    with closing(open_read_only(left / "db")) as database:
        assert database.execute("SELECT x FROM t").fetchall() == [(7,)]
    assert read_files(left) == before
