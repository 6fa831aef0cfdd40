"""Pair records survive the process, belong to one array, and are never half read."""

import json
import sqlite3
from dataclasses import fields, replace
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner, PairEpoch, PairRecord
from storage_model.pair.states import FenceLevel, PairState, Side
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from storage_model.reservations.replicated import (
    ReservationEffects,
    ReservationProposal,
    ReservationRecord,
    ReservationUpdate,
)
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import MediumFailure
from target.configuration.pair_parameters import PairParameters
from target.state import metadata_store
from target.state.metadata_store import MetadataStore

OWNER = Owner("30095", ITNexus("iqn.2026-11.org.pairvol:host-ä", bytes.fromhex("00023d0000aa"), 2))
EPOCH = PairEpoch(7, "30095", PairState.COPY, Side.S_VOL, FenceLevel.DATA, True, OWNER, True)
RECORDS = [
    PairRecord(),
    PairRecord(EPOCH, PairState.PAIR, was_in_sync=True),
    PairRecord(EPOCH, PairState.PSUE, PairEpoch(8)),
    PairRecord(PairEpoch(0xFFFFFFFF), PairState.SMPL),
    PairRecord(EPOCH, PairState.PSUS, withdrawn=(OWNER.nexus, ITNexus("iqn.2026-11.org.pairvol:host-b", bytes(6)))),
    PairRecord(EPOCH, PairState.PSUS, swap_in_doubt=True),
    PairRecord(EPOCH, PairState.PSUE, disk_failed=("30095", "30096"), rolled_back=("30096",)),
]
MEDIUM = "0123456789abcdef" * 2
TERMS = PairParameters(MEDIUM, "data0", 1 << 20, 512, quorum=False, group="", peer_serial="30096")
PAIRS = ("quorum0", "data0", "data", "log", "log0")


def opened(path: Path | None) -> MetadataStore:
    """With what the pairs here were made with, as an array tells it before it saves any."""
    store = MetadataStore(path, "30095")
    for name in PAIRS:
        store.save_pair_parameters(name, TERMS, store.load_pair(name).rolled_back)
    return store


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "metadata.sqlite"


@pytest.mark.parametrize("record", RECORDS)
async def test_record_is_there_when_the_array_comes_back(path: Path, record: PairRecord) -> None:
    with opened(path) as store:
        await store.save_pairs({"quorum0": PairRecord(EPOCH, PairState.COPY)})
        await store.save_pairs({"quorum0": record})
        await store.save_pairs({"data0": PairRecord(EPOCH, PairState.PSUS)})
        assert store.load_pair("quorum0") == record
    with opened(path) as store:
        assert store.load_pair("quorum0") == record
        assert store.load_pair("data0") == PairRecord(EPOCH, PairState.PSUS)
        assert store.load_pair("new") == PairRecord()


async def test_saved_is_durable_without_a_close(path: Path) -> None:
    with opened(path) as store:
        await store.save_pairs({"quorum0": RECORDS[1]})
        with opened(path) as other:  # as after kill -9: nobody closed it
            assert other.load_pair("quorum0") == RECORDS[1]
        mode, synchronous = (
            store._database.execute(f"PRAGMA {p}").fetchone()[0] for p in ("journal_mode", "synchronous")
        )
        assert (mode, synchronous) == ("wal", 2)  # FULL: a commit returns when the medium has it


async def test_in_memory_without_a_path() -> None:
    with opened(None) as store:
        await store.save_pairs({"quorum0": RECORDS[1]})
        assert store.load_pair("quorum0") == RECORDS[1]


def test_another_arrays_metadata_is_refused(path: Path) -> None:
    MetadataStore(path, "30095").close()
    with pytest.raises(UserError, match=r"metadata\.sqlite: belongs to array 30095, not to array 30096"):
        MetadataStore(path, "30096")
    MetadataStore(path, "30095").close()


@pytest.mark.parametrize(
    "statements",
    [
        "CREATE TABLE array (serial TEXT, identity TEXT); PRAGMA user_version = 6;",
        "CREATE TABLE notes (text TEXT);",
        "PRAGMA user_version = 1;",
        "PRAGMA application_id = 7;",
    ],
    ids=["before the first release", "no number", "no table", "another program"],
)
def test_a_file_of_others_is_refused_and_stays_as_it_is(path: Path, statements: str) -> None:
    database = sqlite3.connect(path)
    database.executescript(statements)
    database.close()
    content = path.read_bytes()
    said = r"written by another program, .* Start with an empty state directory"
    for _ in range(2):
        with pytest.raises(UserError, match=said) as error:
            MetadataStore(path, "30095")
        assert str(path) in str(error.value) and "\n" not in str(error.value)
        assert path.read_bytes() == content and list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize(
    "content", [b"this is no database, but long enough to look at" * 50, b"SQLite format 3\0" + b"\xff" * 5000]
)
def test_file_that_is_no_database(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(UserError, match=r"metadata\.sqlite: cannot be used as the array's metadata"):
        MetadataStore(path, "30095")
    assert path.read_bytes() == content


async def test_every_damaged_page_is_told_in_one_line_and_nothing_is_overwritten(path: Path) -> None:
    with MetadataStore(path, "30095") as store:
        for number in range(40):
            store.save_pair_parameters(f"data{number}", TERMS, ())
            await store.save_pairs({f"data{number}": RECORDS[4]})
    whole, refused = path.read_bytes(), 0
    for start in range(0, len(whole), 4096):
        damaged = whole[:start] + bytes(4096) + whole[start + 4096 :]
        path.write_bytes(damaged)
        said = ""
        try:
            with MetadataStore(path, "30095") as store:
                assert len(store.load_known_pairs()) == 40, "a page that nothing was on"
        except UserError as error:
            said = str(error)
        refused += bool(said)
        assert not said or (
            str(path) in said and "Restore the state directory from a backup" in said and "\n" not in said
        )
        assert not said or path.read_bytes() == damaged
    assert refused > len(whole) // 4096 // 2


def test_path_that_cannot_be_opened(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "missing" / "metadata.sqlite"):
        with pytest.raises(UserError, match="cannot be used as the array's metadata"):
            MetadataStore(path, "30095")


@pytest.mark.parametrize(
    "text",
    [
        "x",
        "[]",
        '{"decided": "{}"}',
        '{"state": "OTHER"}',
        '{"withdrawn": [["x", "00", 1]]}',
        '{"later": 1}',
        "[" * 99999,
    ],
)
async def test_record_that_cannot_be_read(path: Path, text: str) -> None:
    with opened(path) as store:
        await store.save_pairs({"quorum0": RECORDS[2]})
        store._database.execute("UPDATE pair SET record = ?", (text,))
        for load in (lambda: store.load_pair("quorum0"), store.load_known_pairs):
            with pytest.raises(UserError, match="quorum0 cannot be read"):
                load()


def test_a_record_is_written_with_all_of_its_fields() -> None:
    known = PairRecord(EPOCH, PairState.PSUS, PairEpoch(8), True, (OWNER.nexus,), True, ("1",), ("2",), ("3",), 4)
    assert len(json.loads(known.encode())) == len(fields(PairRecord))
    assert PairRecord.decode(known.encode()) == known


def test_what_a_record_does_not_say_has_its_default_value() -> None:
    """So the next version can add to it."""
    assert PairRecord.decode("{}") == PairRecord()
    assert PairRecord.decode('{"state": "PSUS"}') == PairRecord(state=PairState.PSUS)


async def test_failed_save_is_told_and_changes_nothing(path: Path) -> None:
    with opened(path) as store:
        await store.save_pairs({"quorum0": RECORDS[1]})
        store._database.execute("PRAGMA query_only = ON")
        with pytest.raises(MediumFailure, match="quorum0"):
            await store.save_pairs({"quorum0": RECORDS[2]})
        store._database.execute("PRAGMA query_only = OFF")
        assert store.load_pair("quorum0") == RECORDS[1]
        await store.save_pairs({"quorum0": RECORDS[2]})
        assert store.load_pair("quorum0") == RECORDS[2]


HOLDER = ITNexus("iqn.2026-11.org.pairvol:host-ä", bytes.fromhex("00023d0000aa"), 2)
RESERVED = PersistentReservation(
    {HOLDER: Registration((1 << 64) - 1, True), OWNER.nexus: Registration(1)},
    ReservationType.EXCLUSIVE_ACCESS,
    HOLDER,
    generation=7,
    aptpl=True,
)
KEPT = replace(RESERVED, generation=0)


async def test_reservation_is_there_when_the_array_comes_back(path: Path) -> None:
    with opened(path) as store:
        await store.save_reservation("data0", RESERVED)
        assert store.load_reservation("data0") == KEPT
        assert store.load_reservation("data1") == PersistentReservation()
        with opened(path) as other:  # as after kill -9: nobody closed it
            assert other.load_reservation("data0") == KEPT
        await store.save_reservation("data0", None)
        await store.save_reservation("data1", None)
    with opened(path) as store:
        assert store.load_reservation("data0") == PersistentReservation()


async def test_failed_save_of_a_reservation_changes_nothing(path: Path) -> None:
    with opened(path) as store:
        await store.save_reservation("data0", RESERVED)
        store._database.execute("PRAGMA query_only = ON")
        for reservation in (None, replace(RESERVED, holder=OWNER.nexus)):
            with pytest.raises(MediumFailure, match="volume data0"):
                await store.save_reservation("data0", reservation)
        assert store.load_reservation("data0") == KEPT


async def test_reservation_that_cannot_be_read(path: Path) -> None:
    with opened(path) as store:
        await store.save_reservation("data0", RESERVED)
        store._database.execute("UPDATE persistent_reservation SET state = '{}'")
        with pytest.raises(UserError, match="the persistent reservation of volume data0 cannot be read"):
            store.load_reservation("data0")


async def test_the_next_version_opens_what_this_one_has_written(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An upgrade that is broken off leaves the file as it was, and this version reads it; no way leads back from one
    that was finished."""
    with opened(path) as store:
        await store.save_pairs({"quorum0": RECORDS[1]})
    with monkeypatch.context() as broken:
        breaks = "ALTER TABLE pair ADD COLUMN hue TEXT; ALTER TABLE missing ADD COLUMN hue TEXT;"
        broken.setattr(metadata_store, "_MIGRATIONS", (breaks,))
        with pytest.raises(UserError, match="cannot be used as the array's metadata"):
            MetadataStore(path, "30095")
    with opened(path) as store:
        assert store.load_pair("quorum0") == RECORDS[1]
    with monkeypatch.context() as later:
        later.setattr(metadata_store, "_MIGRATIONS", ("ALTER TABLE peer ADD COLUMN hue TEXT NOT NULL DEFAULT 'red';",))
        for _ in range(2):
            with opened(path) as store:
                assert store.load_pair("quorum0") == RECORDS[1]
                await store.save_peer_identity("30096", "beef")
                assert store._fetch_one("SELECT hue FROM peer") == ("red",)
    with pytest.raises(UserError, match=r"by a later version of pairvol \(schema 2, not 1\).* empty state directory"):
        MetadataStore(path, "30095")


def test_an_array_without_a_name_keeps_the_serial_number_that_it_had(path: Path) -> None:
    for drawn in ("100000000001", "100000000002"):
        with MetadataStore(path, drawn, given=False) as store:
            assert store.serial == "100000000001"


async def test_records_of_a_group_are_saved_as_one(path: Path) -> None:
    before = {"data": RECORDS[1], "log": RECORDS[1]}
    after = {"data": RECORDS[2], "log": RECORDS[2]}
    with opened(path) as store:
        await store.save_pairs(before)
        store._database.execute(
            "CREATE TRIGGER full BEFORE INSERT ON pair WHEN NEW.name = 'log' BEGIN SELECT RAISE(FAIL, 'full'); END"
        )
        with pytest.raises(MediumFailure, match="data, log"):
            await store.save_pairs(after)
        assert {name: store.load_pair(name) for name in before} == before, "nor is the one that could be written"
        store._database.execute("DROP TRIGGER full")
        await store.save_pairs(after)
    with opened(path) as store:
        assert {name: store.load_pair(name) for name in after} == after


@pytest.mark.parametrize("grouped", [False, True])
async def test_the_table_of_a_pair_goes_with_the_pair(path: Path, grouped: bool) -> None:
    """In one transaction: the next pair of that name must not find it."""
    effects = ReservationEffects(
        OWNER.nexus, 7, ((OWNER.nexus, AscAscq.REGISTRATIONS_PREEMPTED),), frozenset({OWNER.nexus})
    )
    entry = ReservationUpdate(7, 3, replace(RESERVED, generation=5, aptpl=False))
    record = ReservationRecord(entry, ReservationProposal(ReservationUpdate(8, 4), entry.version, effects))
    with opened(path) as store:
        assert store.load_pair_reservation("quorum0") == ReservationRecord()
        for name in ("quorum0", "data0"):
            await store.save_pairs({name: PairRecord(EPOCH, PairState.PAIR)})
            await store.save_pair_reservation(name, record)
    with opened(path) as store:
        assert store.load_pair_reservation("quorum0") == record
        await store.save_pairs({"quorum0": PairRecord(EPOCH, PairState.PSUE)})
        assert store.load_pair_reservation("quorum0") == record
        smpl = PairRecord(PairEpoch(9), PairState.SMPL)
        await store.save_pairs({"quorum0": smpl, "log0": smpl} if grouped else {"quorum0": smpl})
        assert store.load_pair_reservation("quorum0") == ReservationRecord()
        assert store.load_pair_reservation("data0") == record


@pytest.mark.parametrize(
    "damage", ["UPDATE pair_reservation SET decided = 'nonsense'", "UPDATE pair_reservation SET accepted = '{}'"]
)
async def test_the_table_of_a_pair_that_cannot_be_read(path: Path, damage: str) -> None:
    with opened(path) as store:
        await store.save_pair_reservation("quorum0", ReservationRecord())
        with store._database as database:
            database.execute(damage)
        with pytest.raises(UserError, match="persistent reservation of pair quorum0 cannot be read"):
            store.load_pair_reservation("quorum0")


async def test_a_deleted_pairs_volume_is_known_as_the_disk_that_it_was(path: Path) -> None:
    """Array 30096 had the P-VOL last. A commit that fails changes nothing."""
    deleted = PairRecord(PairEpoch(9, wwid=MEDIUM, wwid_holder="30096"))
    with opened(path) as store:
        await store.save_pairs({"data0": PairRecord(replace(EPOCH, wwid=MEDIUM), PairState.PAIR)})
        assert store.wwid_for(MEDIUM) == MEDIUM
        store._database.execute("PRAGMA query_only = ON")
        with pytest.raises(MediumFailure):
            await store.save_pairs({"data0": deleted})
        assert store.wwid_for(MEDIUM) == MEDIUM
        store._database.execute("PRAGMA query_only = OFF")
        for _ in range(2):
            await store.save_pairs({"data0": deleted})
            left = store.wwid_for(MEDIUM)
            assert left == deleted.committed.wwid_at("30095", MEDIUM) != MEDIUM
    with opened(path) as store:
        assert store.wwid_for(MEDIUM) == left
        assert store.wwid_for("another") == "another"
