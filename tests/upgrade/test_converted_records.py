"""Records that the samples lack keep their meaning. Each literal is the output of its release's own encoder."""

import json
import sqlite3
from contextlib import closing, contextmanager

from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner
from storage_model.pair.states import FenceLevel, PairState, Side
from storage_model.protocol.hello_frames import ANY_BLANK_ARRAY
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from storage_model.reservations.replicated import ReservationEffects, ReservationProposal, ReservationUpdate
from storage_model.snapshot import RestoreIntent
from storage_model.standards.scsi_sense import AscAscq
from target.backup.model.lineage import IntactStore, Mark
from target.backup.source.provenance import Marks
from target.scsi.unit.logical_unit import UnitIdentity
from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation
from target.state.metadata_store import MetadataStore
from target.state.site_files import SiteFiles
from target.state.stored_format import METADATA_FILE
from target.volumes.companions.volume_identity import read_volume_id
from tests.upgrade.sample_site import unpack_site

A = ITNexus("iqn.x:a", bytes.fromhex("00023d000001"), 2)
B = ITNexus("iqn.x:b", bytes.fromhex("00023d000002"), 0x8003)


@contextmanager
def converted(release, directory, *statements):
    """Yield berlin's metadata, converted after the ``statements``, each of which is SQL followed by its values."""
    source = unpack_site(release, directory)
    path = directory / "berlin" / METADATA_FILE
    with closing(sqlite3.connect(path)) as database, database:
        for statement, *values in statements:
            assert database.execute(statement, values).rowcount > 0
    source.prepare()
    with MetadataStore(path, "", given=False) as store:
        yield store


def test_vote_in_doubt_keeps_its_owner_and_its_takeover(tmp_path):
    vote = (
        '{"epoch": 7, "p": "30096", "state": "PSUE", "source": "S_VOL", "fence": "DATA", "s_vol_writable": false,'
        ' "owner": ["30096", "iqn.x:a", "00023d000001", 2], "arm": true, "outdated": "30095", "group": "g"}'
    )
    update = "UPDATE pair SET (accepted, withdrawn, swap_in_doubt) = (?, ?, 1) WHERE name = 'quorum'"
    with converted("2026-12-18", tmp_path, (update, vote, '[["iqn.x:b", "00023d000002", 32771]]')) as store:
        record = store.load_pair("quorum")

    epoch = record.prepared
    assert (epoch.epoch, epoch.p_serial, epoch.state, epoch.source) == (7, "30096", PairState.PSUE, Side.S_VOL)
    assert (epoch.fence, epoch.owner, epoch.should_arm) == (FenceLevel.DATA, Owner("30096", A), True)
    assert (epoch.superseded, epoch.group, epoch.wwid) == ("30095", "g", record.committed.wwid)
    assert record.withdrawn == (B,) and record.swap_in_doubt and record.was_in_sync


def test_reservation_update_in_doubt_keeps_its_effects(tmp_path):
    proposal = (
        r'{"entry": "[7, 3, 4, true, \"{\\\"type\\\":5,\\\"holder\\\":[\\\"iqn.x:a\\\",\\\"00023d000001\\\",2],'
        r'\\\"registrations\\\":[[\\\"iqn.x:a\\\",\\\"00023d000001\\\",2,9,true]]}\"]", "after": [7, 2],'
        ' "requester": ["iqn.x:a", "00023d000001", 2], "tag": 17,'
        ' "attentions": [["iqn.x:b", "00023d000002", 32771, 10757]], "aborts": [["iqn.x:b", "00023d000002", 32771]]}'
    )
    with converted("2026-12-18", tmp_path, ("UPDATE pair_reservation SET accepted = ?", proposal)) as store:
        prepared = store.load_pair_reservation("aa").prepared

    state = PersistentReservation({A: Registration(9, True)}, ReservationType(5), A, 4, True)
    effects = ReservationEffects(A, 17, ((B, AscAscq.REGISTRATIONS_PREEMPTED),), frozenset({B}))
    assert prepared == ReservationProposal(ReservationUpdate(7, 3, state), (7, 2), effects)


def test_unfinished_sanitize_continues_on_its_file(tmp_path):
    operation = (
        '{"method": "OVERWRITE", "size_bytes": 4194304, "pattern": "abcd", "passes": 2, "invert": true,'
        ' "unrestricted": true, "done_bytes": 65536, "failed": true, "file": "local.img"}'
    )
    with converted("2026-12-18", tmp_path, ("INSERT INTO operation VALUES ('local', ?)", operation)) as store:
        expected = MediumOperation(EraseMethod.OVERWRITE, 4194304, b"\xab\xcd", 2, True, True, 65536, True)
        assert store.load_operations() == {read_volume_id(tmp_path / "berlin" / "local.img"): expected}


def test_volume_of_the_oldest_release_keeps_its_serial_number_and_all_designators(tmp_path):
    with converted("2026-12-18", tmp_path) as store:
        identity = UnitIdentity(store.wwid_for(read_volume_id(tmp_path / "berlin" / "local.img")))

    assert identity.present_vpd(0x80, None) == b"193b5d4cfde523ed"
    assert [each.encode().hex() for each in identity.unit_designators()] == [
        "01030008367aa25c0970e058",
        "0201002550414952564f4c205649525455414c204449534b2031393362356434636664653532336564",
        "030800186e61612e3336374141323543303937304530353800000000",
    ]


def test_half_restored_snapshot_and_writable_export_stay_so(tmp_path):
    export = json.dumps({"host": "iqn.x:a", "lun": 9, "serial": "ab", "is_writable": True})
    update = "UPDATE snapshot SET record = json_set(record, '$.state', 'restoring', '$.export', json(?))"
    with converted("2026-12-26", tmp_path, (update, export)) as store:
        (record,) = store.load_snapshots()

    assert record.restore == RestoreIntent()
    assert (record.export.lun, record.export.quota_bytes) == (9, record.size_bytes)


def test_host_stays_attached_to_the_disk_that_it_has_seen_last(tmp_path):
    insert = "INSERT INTO lun_mapping VALUES (?, ?)"
    statements = (
        (insert, '[["iqn.x:a", "00023d000009", 2]]', '{"7": "60aa"}'),
        (insert, '[["iqn.x:a", "00023d000001", 2]]', '{"7": "60bb", "8": "60cc"}'),
    )
    with converted("2026-12-26", tmp_path, *statements) as store:
        sessions = {lun: each.sessions for lun, host, each in store.load_attachments() if host == "iqn.x:a"}

    assert sessions == {7: {A.encode(): "60bb"}, 8: {A.encode(): "60cc"}}


def test_samples_that_hosts_could_overwrite_are_dropped(tmp_path):
    insert = "INSERT INTO content VALUES (?, ?)"
    statements = (
        (insert, "open", '{"samples": [[0, "ab"]], "snapshot": 3}'),
        (insert, "closed", '{"samples": [[0, "ab"]], "is_closed": true}'),
    )
    with converted("0.2.0", tmp_path, *statements) as store:
        records = [store.load_content(volume_id) for volume_id in ("open", "closed")]

    assert [(each.samples, each.is_depleted) for each in records] == [((), True), (((0, "ab"),), False)]


def convert_marks(directory, text):
    """Return berlin's files, converted with ``text`` as the marks of its backups."""
    source = unpack_site("0.3.0", directory)
    files = SiteFiles(directory / "berlin")
    files.write_secret("backups.json", text)
    source.prepare()
    return files


def test_backup_mark_with_a_former_wwid_keeps_its_line_and_its_intact_stores(tmp_path):
    text = b'{"marks":{"db":{"line":"ab","number":2,"intact":{"id":{"wwid":"60bb","former_wwid":"60aa"}}},"new":{}}}'
    assert Marks(convert_marks(tmp_path, text)).get("db") == Mark("ab", 2, intact={"id": IntactStore("60bb")})


def test_damaged_backup_marks_do_not_stop_the_conversion(tmp_path):
    text = b'{"marks":{"db":{"intact":{"id":{"former_wwid":'
    assert convert_marks(tmp_path, text).read_secret("backups.json") == text


def test_backup_of_a_site_converts_to_the_same_identity_as_the_site(tmp_path):
    with converted("2026-12-29", tmp_path / "site") as site, converted("2026-12-29", tmp_path / "backup") as backup:
        assert site.identity == backup.identity


def test_site_that_awaits_a_replacement_still_accepts_only_a_blank_array(tmp_path):
    with converted("2026-12-25", tmp_path, ("UPDATE peer SET identity = ?", ANY_BLANK_ARRAY)) as store:
        assert store.load_peer_identity("30096") == ANY_BLANK_ARRAY
