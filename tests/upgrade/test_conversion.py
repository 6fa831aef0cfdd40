"""The conversion of a state directory: it changes all or nothing, and only the start of an array runs it."""

import errno
import itertools
import os
import shutil
import sqlite3
import sys
from contextlib import closing, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from target.assembly.config_source import ConfigSource
from target.management.setup.commands import issue_token
from target.migrations.state import identity, journal, to_format_1
from target.migrations.state.steps import STATE_CHAIN
from target.state.metadata_store import MetadataStore
from target.state.state_directory import StateDirectory
from target.state.stored_format import METADATA_FILE, is_current
from tests.support.loop_device import freezable_disk  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSite
from tests.upgrade.frozen import ALL_VERSIONS, read_files
from tests.upgrade.sample_site import unpack_site

pytestmark = pytest.mark.sample("one case")

KILLED = 9
OLD_RELEASES = [str(each) for each in ALL_VERSIONS if each.read_state_format() != STATE_CHAIN.latest]


def describe(state_dir):
    """Return the tables and the other files of a state directory, with their extended attributes."""
    with closing(sqlite3.connect(state_dir / METADATA_FILE)) as database:
        tables = sorted(database.iterdump()), database.execute("PRAGMA user_version").fetchone()
    files = {
        str(path.relative_to(state_dir)): (data, attributes)
        for path, (data, _, attributes) in read_files(state_dir).items()
        if not path.name.startswith((METADATA_FILE, "reserve", "lock"))
    }
    return tables, files


@pytest.fixture(autouse=True)
def repeatable_secrets():
    """Make each conversion choose the same IDs, so that their results can be compared."""
    with (
        patch.object(identity.secrets, "token_bytes", lambda size: bytes(size)),
        patch.object(to_format_1, "_generate_volume_id", lambda path: path.name.encode().hex().ljust(32, "0")),
    ):
        yield


def test_each_state_format_has_a_sample_that_its_release_has_written():
    """After a change of the format, see "Format changes" in storage_model/README.md."""
    assert {each.read_state_format() for each in ALL_VERSIONS} == {*STATE_CHAIN.steps, STATE_CHAIN.latest}


@pytest.mark.parametrize("release", OLD_RELEASES)
def test_converted_database_has_the_tables_of_a_new_one(release, tmp_path):
    def read_schema(path):
        MetadataStore(path, "30095", given=False).close()
        query = "SELECT t.name, c.name, c.type, c.'notnull', c.pk FROM sqlite_master t, pragma_table_info(t.name) c"
        with closing(sqlite3.connect(path)) as database:
            return sorted(database.execute(query), key=lambda row: row[0])

    unpack_site(release, tmp_path).prepare()
    (tmp_path / "new").mkdir()
    assert read_schema(tmp_path / "berlin" / METADATA_FILE) == read_schema(tmp_path / "new" / METADATA_FILE)


@pytest.mark.parametrize("release", OLD_RELEASES)
@pytest.mark.parametrize("site", ["berlin", "paris"])
def test_preview_has_the_configuration_of_the_start_and_changes_nothing(release, site, tmp_path):
    """In the older samples, paris was killed, and has a write-ahead log."""
    source = unpack_site(release, tmp_path, site)
    before = read_files(tmp_path)

    with source.preview() as (config, _):
        pass

    assert read_files(tmp_path) == before
    assert source.prepare() == config == source.build()


def convert_until_killed(source, count):
    """Convert in a child process, which exits at once after ``count`` calls of the journal. Return True if it did."""
    calls = itertools.count(1)
    files = {journal.__file__, sys.modules[journal.write_atomically.__module__].__file__}

    def profile(frame, event, _):
        if event == "c_return" and frame.f_code.co_filename in files and next(calls) == count:
            os._exit(KILLED)

    if (child := os.fork()) == 0:
        status = 1
        try:
            sys.setprofile(profile)
            source.prepare()
            status = 0
        finally:
            os._exit(status)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status in (0, KILLED)
    return status == KILLED


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize(("release", "stride"), [("2026-12-18", 3), ("2026-12-26", 11), ("0.2.0", 1)])
def test_conversion_that_is_killed_at_any_step_is_completed_by_the_next_start(release, stride, tmp_path):
    directory = tmp_path / "sites"
    unpack_site(release, directory).prepare()
    expected = describe(directory / "berlin")

    half_converted = 0
    for count in itertools.count(1, stride):
        shutil.rmtree(directory)
        source = unpack_site(release, directory)
        if not convert_until_killed(source, count):
            break
        half_converted += not is_current(directory / "berlin") and describe(directory / "berlin")[0][1][0] < 0

        source.prepare()
        assert describe(directory / "berlin") == expected, f"killed after {count} calls"
    assert half_converted > 0


def test_conversion_that_finds_the_disk_full_halfway_is_completed_by_the_next_start(tmp_path):
    unpack_site("2026-12-29", tmp_path / "sites").prepare()
    expected = describe(tmp_path / "sites" / "berlin")
    shutil.rmtree(tmp_path / "sites")
    source = unpack_site("2026-12-29", tmp_path / "sites")

    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with patch.object(journal, "write_atomically", side_effect=full):
        for _ in range(2):
            with pytest.raises(UserError, match=r"nothing is lost: .*No space left on device.*; .* start the array"):
                source.prepare()

    source.prepare()
    assert describe(tmp_path / "sites" / "berlin") == expected


@pytest.mark.parametrize("release", ["2026-12-18", "2026-12-26", "0.2.0"])
def test_conversion_on_a_full_file_system_succeeds_once_it_has_space(release, disk):
    directory = disk / "sites"
    unpack_site(release, directory).prepare()
    expected = describe(directory / "berlin")
    shutil.rmtree(directory)
    source = unpack_site(release, directory)
    (directory / "berlin" / "reserve").unlink(missing_ok=True)

    with (disk / "filler").open("wb", buffering=0) as filler:
        for size_bytes in (1 << 16, 1 << 10):
            with suppress(OSError):
                while filler.write(bytes(size_bytes)):
                    pass

        failures = 0
        while not is_current(directory / "berlin"):
            try:
                source.prepare()
            except UserError:
                failures += 1
                filler.truncate(os.fstat(filler.fileno()).st_size - 8192)
                os.fsync(filler.fileno())
    (disk / "filler").unlink()
    assert failures > 0 and describe(directory / "berlin") == expected


def test_invalid_configuration_keeps_the_directory_usable_by_the_earlier_release(tmp_path):
    unpack_site("0.2.0", tmp_path)
    before = describe(tmp_path / "berlin")

    with pytest.raises(UserError, match="--volume"):
        ConfigSource(state_dir=str(tmp_path / "berlin"), volumes=["1MiB,colour=red"]).prepare()
    assert describe(tmp_path / "berlin") == before


def test_directory_of_a_running_array_is_not_converted(tmp_path):
    source = unpack_site("0.2.0", tmp_path)
    with closing(StateDirectory(tmp_path / "berlin")), pytest.raises(UserError, match="in use by another array"):
        source.prepare()
    assert not is_current(tmp_path / "berlin")


def test_init_and_site_token_leave_the_conversion_to_the_start(tmp_path):
    unpack_site("2026-12-29", tmp_path)
    before = read_files(tmp_path)

    with pytest.raises(UserError, match="nothing was changed; first start its array with this release"):
        ManagedSite(tmp_path, "berlin").init()
    with pytest.raises(UserError, match="written by an earlier release"):
        issue_token(tmp_path / "berlin")
    assert read_files(tmp_path) == before


@pytest.mark.parametrize(
    ("release", "old", "new", "problem"),
    [
        ("2026-12-18", '[[pairs]]\nname = "ap"\nvolume = "ap"\n', "", "its pair ap is not configured"),
        ("2026-12-25", '[[pairs]]\nname = "ap"\nvolume = "ap"\n', "", "its pair ap is not configured"),
        ("2026-12-18", '"ap.img"', '"unmounted/ap.img"', "unmounted/ap.img of volume ap is missing"),
    ],
)
def test_configuration_that_lacks_a_part_of_the_old_one_converts_nothing(release, old, new, problem, tmp_path):
    source = unpack_site(release, tmp_path)
    file = tmp_path / "berlin.toml"
    file.write_text(file.read_text().replace(old, new))
    before = describe(tmp_path / "berlin")

    with pytest.raises(UserError, match=f"{problem}.*; nothing was changed; start the array once with"):
        source.prepare()
    assert describe(tmp_path / "berlin") == before


def test_file_of_format_1_that_is_not_mounted_delays_the_conversion(tmp_path):
    source = unpack_site("2026-12-25", tmp_path)
    (tmp_path / "berlin" / "aa.img").rename(tmp_path / "aa.img")
    with pytest.raises(UserError, match=r"aa\.img is missing; nothing was changed; mount"):
        source.prepare()

    (tmp_path / "aa.img").rename(tmp_path / "berlin" / "aa.img")
    source.prepare()


@pytest.mark.parametrize("release", ["2026-12-26", "2026-12-29"])
def test_side_files_that_are_out_of_reach_still_belong_to_the_converted_array(release, tmp_path):
    source = unpack_site(release, tmp_path)
    (tmp_path / "berlin" / "aa.img.snapshots").rename(tmp_path / "elsewhere")
    source.prepare()

    with MetadataStore(tmp_path / "berlin" / METADATA_FILE, "", given=False) as store:
        assert {each.name.partition("-")[0] for each in (tmp_path / "elsewhere").iterdir()} == {store.file_tag}


def test_oldest_format_is_not_converted_under_another_target_name(tmp_path):
    """The WWIDs follow from that name. The sample's serial number was configured, so it does not fit any name."""
    unpack_site("2026-12-18", tmp_path)
    source = ConfigSource(state_dir=str(tmp_path / "berlin"), volumes=[f"file={tmp_path}/berlin/aa.img"])
    with pytest.raises(UserError, match="the array had another target name; nothing was changed; give the --iqn"):
        source.prepare()


def test_volume_of_the_oldest_format_that_is_not_configured_keeps_its_reservation_and_wwid(tmp_path):
    unpack_site("2026-12-18", tmp_path / "whole").prepare()
    source = unpack_site("2026-12-18", tmp_path / "part")
    file = tmp_path / "part" / "berlin.toml"
    file.write_text("[[".join(each for each in file.read_text().split("[[") if "local.img" not in each))

    assert len(source.prepare().volumes) == 3
    assert describe(tmp_path / "part" / "berlin") == describe(tmp_path / "whole" / "berlin")


def test_damaged_record_is_an_error_that_changes_nothing(tmp_path):
    source = unpack_site("2026-12-25", tmp_path)
    with closing(sqlite3.connect(tmp_path / "berlin" / METADATA_FILE)) as database, database:
        database.execute("UPDATE pair SET record = '{\"decided\": 7}'")
    before = describe(tmp_path / "berlin")

    with pytest.raises(UserError, match=r"a record is damaged .*; nothing was changed; restore the directory"):
        source.prepare()
    assert describe(tmp_path / "berlin") == before


@pytest.mark.parametrize("release", ["2026-12-26", "2026-12-29"])
def test_own_drop_in_and_encrypted_volume_move_to_the_settings_file(release, tmp_path):
    source = unpack_site(release, tmp_path)
    drop_ins = tmp_path / "berlin" / "config.d"
    (drop_ins / "local.toml").write_text('[array]\ncopy_rate = "200MiB"\n')
    with (drop_ins / "volume-local.toml").open("a") as file:
        file.write("encrypted = true\n")

    config = source.prepare()

    assert config == source.build() and not drop_ins.exists()
    assert config.copy_rate == 200 << 20
    assert [(each.name, each.lun, each.is_managed) for each in config.volumes if each.encrypted] == [
        ("local", 3, False)
    ]

    with pytest.raises(UserError, match=r"settings\.toml would be ignored"):
        replace(source, volumes=["1MiB"]).prepare()
    assert replace(source, config_file=str(tmp_path / "berlin" / "settings.toml")).prepare() == config
