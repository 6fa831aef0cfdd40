"""An array without a state directory keeps its target name, unless a LUN would get a second disk under it."""

import pytest

from target.configuration.array_identity import iqn_from_images
from target.state.target_names import choose_target_name, record_disks

SERIAL = "123456789012"
MEMORY = "memory"


@pytest.fixture(autouse=True)
def record(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "pairvol-targets" / f"{SERIAL}.json"


def start(disks):
    return choose_target_name(SERIAL, {lun: disk for lun, disk in disks.items() if disk != MEMORY}, disks)


def test_first_name_is_that_of_the_previous_release():
    assert start({0: "a", 1: "b", 2: MEMORY}) == "iqn.2026-11.org.pairvol:array-757869447832"


def test_added_and_removed_luns_keep_the_name():
    assert len({start(each) for each in ({0: "a"}, {0: "a", 1: "b"}, {1: "b"}, {}, {0: "a", 2: MEMORY})}) == 1


@pytest.mark.parametrize(("first", "second"), [("b", "c"), ("b", MEMORY), (MEMORY, "b")])
def test_lun_gets_no_second_disk_under_one_name_after_a_time_without_any(first, second):
    name = start({0: "a"})
    assert start({0: "a", 1: first}) == start({0: "a"}) == name
    other = start({0: "a", 1: second})
    assert other != name
    assert start({0: "a"}) == other
    assert start({0: "a", 1: first}) == name


def test_disks_of_a_reload_count():
    name = start({0: "a"})
    record_disks(SERIAL, name, {1: "b"})
    assert start({0: "a", 1: "c"}) != name == start({0: "a", 1: "b"})

    record_disks(SERIAL, name, {1: "d"})
    assert name not in (start({1: "b"}), start({1: "d"}))


@pytest.mark.parametrize("is_damaged", [True, False], ids=["damaged", "unwritable"])
def test_name_follows_from_the_images_without_a_usable_record(record, is_damaged):
    if is_damaged:
        record.parent.mkdir()
    (record if is_damaged else record.parent).write_text("?")
    for disks in ({0: "a"}, {0: "a", 1: "b"}):
        assert start(disks) == iqn_from_images(SERIAL, disks)


def test_no_record_is_written_below_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "~")
    monkeypatch.chdir(tmp_path)
    assert start({0: "a"}) == iqn_from_images(SERIAL, {0: "a"})
    assert not list(tmp_path.iterdir())
