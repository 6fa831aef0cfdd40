"""Crash states: none that a disk could not leave, none missing, and the ways in which a test uses them."""

import errno
import gc
import mmap
import random
import re
from pathlib import Path

import pytest

from pairvol.testing import CommandTimeout, CrashState, ModeField, UserError, start_array
from storage_model.standards.scsi_copy import CopyRequest, Cscd, ListIdUsage, Segment
from target.emulator.crash_states.recorder import Record
from tests.support.fault_commands import make_blocks, read_letters
from tests.support.scsi_codecs import encode_copy_request

pytestmark = pytest.mark.sample("none")


def spell(data, block_bytes=512):
    """Return one letter for each block, and a dot for zeros."""
    letters = data[::block_bytes]
    assert data == b"".join(bytes([each]) * block_bytes for each in letters), "a block is torn"
    return letters.replace(b"\0", b".").decode()


def list_states(log, blocks, lun=None):
    return [spell(state.read(0, blocks, lun=lun)) for state in log.crash_states()]


def write(disk, lba, letters, **options):
    disk.write(lba, make_blocks(letters.encode()), **options)


@pytest.fixture
def disk(iscsi_array):
    return iscsi_array.device()


def test_state_names_the_write_that_a_commit_record_has_overtaken(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        write(disk, 1, "d")
        write(disk, 0, "c")
        disk.synchronize_cache()

    assert list_states(log, 2) == ["..", ".d", "cd", "c."]
    *_, state = log.crash_states()
    assert state.lost == [(1, "WRITE(10)", 0, 1, 1)] == log.writes[:1]
    assert str(state) == (
        "crash state 4: power cut after write 2 (WRITE(10), LUN 0, LBA 0+1); lacks write 1 (WRITE(10), LUN 0, LBA 1+1)"
    )


def simulate_cuts(before, writes):
    """Yield the disk after each cut that ends with the last of ``writes``, which are [LBA, letters, is durable]."""

    def apply(kept):
        blocks = list(before)
        for lba, letters, _ in kept:
            for offset, letter in enumerate(letters):
                blocks[lba + offset] = blocks[lba + offset] if letter == "-" else letter
        return "".join(blocks)

    *older, last = writes
    yield apply(writes)
    yield apply(each for each in writes if each[2])
    yield apply([*(each for each in older if each[2]), last])
    for lost in writes:
        yield apply(each for each in writes if each[2] or each is not lost)

    lba, letters, is_durable = last
    size = len(letters)
    for low, high in [(0, 1), (1, size - 1), (size - 1, size), ((size + 1) // 2, size)] * (size > 1 and not is_durable):
        yield apply([*older, [lba, letters[:low] + "-" * (high - low) + letters[high:], False]])


@pytest.mark.parametrize("seed", range(6))
def test_random_workload_has_exactly_the_states_of_a_simulated_disk(iscsi_array_factory, tmp_path, seed):
    choices = random.Random(seed)
    block_bytes = 4096 if seed % 2 else 512
    store = ("memory", f"file={tmp_path}/disk", "encrypted")[seed % 3]
    array = iscsi_array_factory(f"1M,block={block_bytes},{store}")
    disk = array.device()

    def encode(letters):
        return b"".join(each.encode().replace(b".", b"\0") * block_bytes for each in letters)

    before = "oo..oooo...."
    disk.write(0, encode(before))
    writes = []
    expected = {before}
    with array.record_writes() as log:
        for _ in range(30):
            lba, size, kind = choices.randrange(8), choices.randint(1, 5), choices.random()
            letters = "".join(choices.choices("abc.", k=size))
            if kind < 0.15:
                disk.unmap(lba, size)
                letters = "." * size
            elif kind < 0.3:
                disk.write_same(lba, size, encode(letters[0]))
                letters = letters[0] * size
            elif kind < 0.4:
                disk.compare_and_write(lba, disk.read(lba, size), encode(letters))
            else:
                disk.write(lba, encode(letters), fua=kind > 0.8)

            writes.append([lba, letters, False])
            expected.update(simulate_cuts(before, writes))
            writes[-1][2] = kind > 0.8
            if choices.random() < 0.15:
                disk.synchronize_cache()
                writes = [[lba, letters, True] for lba, letters, _ in writes]
    expected.update(simulate_cuts(before, [*writes, [0, "", True]]))

    found = []
    for state in log.crash_states():
        with open(state.image, "r+b") as image:
            data = image.read(12 * block_bytes)
            if choices.random() < 0.1:
                image.seek(choices.randrange(12) * block_bytes)
                image.write(b"repaired")
        assert data == state.read(0, 12)
        found.append(spell(data, block_bytes))
    assert sorted(found) == sorted(expected)
    assert sorted(spell(each.read(0, 12), block_bytes) for each in log.crash_states(len(found))) == sorted(expected)


@pytest.mark.parametrize(
    ("barrier", "is_safe"),
    [
        (lambda disk: disk.synchronize_cache(), True),
        (lambda disk: disk.synchronize_cache(1, 1), True),
        (lambda disk: disk.synchronize_cache(2, 0), False),
        (lambda disk: disk.send("SYNCHRONIZE CACHE(10)", immed=True), False),
        (lambda disk: disk.read(1, fua=True), True),
        (lambda disk: disk.read(2, fua=True), False),
        (lambda disk: write(disk, 2, "x", fua=True), False),
    ],
)
def test_only_a_guarantee_for_its_blocks_protects_a_write(iscsi_array, disk, barrier, is_safe):
    with iscsi_array.record_writes() as log:
        write(disk, 1, "d")
        barrier(disk)
        write(disk, 0, "c", fua=True)
    assert ("c." not in list_states(log, 2)) == is_safe


@pytest.mark.parametrize(
    ("barrier", "worst"),
    [
        (lambda disk: disk.synchronize_cache(2, 6), "c.abcdef"),
        (lambda disk: disk.synchronize_cache(2, 4), "c.abcd.."),
        (lambda disk: disk.synchronize_cache(6, 0), "c.....ef"),
        (lambda disk: disk.read(5, fua=True), "c...cd.."),  # the medium stores whole physical blocks
        (lambda disk: disk.send("READ(10)", lba=4, blocks=0, fua=True), "c......."),
    ],
)
def test_flush_of_a_part_of_a_write_does_not_protect_the_rest(iscsi_array_factory, barrier, worst):
    array = iscsi_array_factory("1M,physical=1024")
    disk = array.device()
    with array.record_writes() as log:
        write(disk, 2, "abcdef")
        barrier(disk)
        write(disk, 0, "c", fua=True)
    committed = [state for state in list_states(log, 8) if state.startswith("c")]
    assert (min(committed), max(committed)) == (worst, "c.abcdef")


@pytest.mark.parametrize("has_cache", [True, False])
def test_disabled_write_cache_keeps_all_commands_in_order(iscsi_array, disk, has_cache):
    write(disk, 1, "o")
    disk.mode_select(ModeField.WCE, has_cache)
    with iscsi_array.record_writes() as log:
        disk.unmap(1, 1)
        assert disk.send("WRITE ATOMIC(16)", lba=2, write=make_blocks(b"aa")).is_good
        write(disk, 0, "c")
    assert set(list_states(log, 4)) == {".o..", "....", "..aa", "c.aa"} | (
        {".oaa", "coaa", "c...", "co.."} if has_cache else set()
    )


def test_flush_does_not_cover_a_write_that_completes_while_it_waits(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        with iscsi_array.hold(on="flush") as held:
            flush = disk.submit("SYNCHRONIZE CACHE(10)")
            held.wait()
            write(disk, 1, "d")
        assert flush.result().is_good
        write(disk, 0, "c")
    assert "c." in list_states(log, 2)


def test_write_that_arrives_before_a_flush_completes_can_overtake_it(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        write(disk, 1, "d")
        with iscsi_array.hold(on="write") as held:
            commit = disk.submit("WRITE(10)", lba=0, write=make_blocks(b"c"))
            held.wait()
            disk.synchronize_cache()
        assert commit.result().is_good
    assert "c." in list_states(log, 2)


@pytest.mark.parametrize("fault", ["fail", "lose-reply"])
def test_flush_without_good_status_guarantees_nothing(iscsi_array, disk, fault):
    iscsi_array.fault(fault, on="flush")
    with iscsi_array.record_writes() as log:
        write(disk, 1, "d")
        try:
            assert not disk.send("SYNCHRONIZE CACHE(10)", timeout=0.5).is_good
        except CommandTimeout:
            assert fault == "lose-reply"
        write(disk, 0, "c")
    assert "c." in list_states(log, 2)


def test_fua_write_without_status_guarantees_nothing(iscsi_array, disk):
    iscsi_array.fault("lose-reply", on="write", lba=1)
    with iscsi_array.record_writes() as log:
        with pytest.raises(CommandTimeout):
            disk.send("WRITE(10)", lba=1, write=b"d" * 512, fua=True, timeout=0.5)
        write(disk, 0, "c")
    assert "c." in list_states(log, 2)


def test_flush_covers_only_its_own_lun_also_after_an_extended_copy(iscsi_array_factory):
    array = iscsi_array_factory(["1M", "1M,lun=3"])
    source, destination = array.device(), array.device(3)
    write(source, 0, "dd")
    units = [Cscd(each.vpd_device_identification()[0], 512) for each in (source, destination)]
    request = encode_copy_request(CopyRequest(units, [Segment(0, 1, 2, 0, 0)], 1, ListIdUsage.HOLD))

    with array.record_writes() as log:
        assert source.send("EXTENDED COPY(LID1)", write=request).is_good
        source.synchronize_cache()
        source.unmap(0, 1)

    assert log.writes == [(1, "EXTENDED COPY(LID1)", 3, 0, 2), (2, "UNMAP", 0, 0, 1)]
    images = [(state.image.read_bytes(), state.get_image(3).read_bytes()) for state in log.crash_states()]
    assert [f"{spell(one[:1024])} {spell(other[:1024])}" for one, other in images] == [
        *("dd ..", "dd dd", "dd .d", "dd d.", ".d dd", ".d .."),
    ]


def test_tears_are_between_physical_blocks_of_a_whole_long_command(iscsi_array_factory):
    array = iscsi_array_factory("8M,physical=4096")
    with array.record_writes() as log:
        array.device().write_same(4, 8000, make_blocks(b"s"))

    states = list(log.crash_states())
    assert [state.lost[0][3:] for state in states[2:]] == [(4, 4), (8, 7992), (4008, 3996), (8000, 4)]
    assert spell(states[4].image.read_bytes()[: 8005 * 512]) == "." * 4 + "s" * 4004 + "." * 3997
    assert str(states[4]).endswith("LBA 4+8000); that write is torn, and lacks LBA 4008+3996")


@pytest.mark.parametrize("is_flushed", [True, False])
def test_marks_reveal_a_commit_that_was_reported_too_early(iscsi_array, disk, is_flushed):
    with iscsi_array.record_writes() as log:
        write(disk, 0, "c")
        if is_flushed:
            disk.synchronize_cache()
        log.mark("saved")
        disk.synchronize_cache()
    promised = [spell(state.read()) for state in log.crash_states() if state.marks == ["saved"]]
    assert promised == (["c"] if is_flushed else ["c", "."])


def test_sample_is_repeatable_and_has_every_loss_in_each_part_of_the_workload(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        for number in range(200):
            write(disk, 2 * number, "xy")
            if number % 4 == 3:
                disk.synchronize_cache()

    states = list(log.crash_states(limit=100))
    assert len({state.read(0, 400) for state in states}) == len(states) == 100
    assert list(map(str, states)) == list(map(str, log.crash_states(limit=100)))
    for quarter in range(4):
        part = [state for state in states if (len(spell(state.read(0, 400)).rstrip(".")) - 1) // 100 == quarter]
        assert {sum(each.blocks for each in state.lost) for state in part} >= {0, 1, 2, 4}


def test_image_costs_only_its_difference(iscsi_array_factory, monkeypatch):
    array = iscsi_array_factory("1T")
    disk = array.device()
    array.volume().write(1 << 30, b"o" * (4 << 20))
    with array.record_writes() as log:
        for lba in range(100):  # enough for both image files
            write(disk, lba, "x")

    lengths = []
    read_data = Record.read_data
    states = list(log.crash_states(limit=200))
    monkeypatch.setattr(Record, "read_data", lambda *args: lengths.append(args[2]) or read_data(*args))
    for state in states:
        assert state.image.stat().st_size == 1 << 40
    with start_array(states[-1]) as served:
        assert read_letters(served.device(), 1 << 30) == b"o"
    assert sum(lengths) < 12 << 20  # less than a third copy of the old data

    monkeypatch.undo()
    for state in states:
        with open(state.image, "rb") as image:
            assert image.read(100 * 512) == state.read(0, 100)


def change_by_mapping(path):
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        data[8192] = data[8192] + 1


def replace_file(path):
    path.unlink()
    path.write_bytes(b"x" * 9000)


@pytest.mark.parametrize("directory", ["/var/tmp", "/dev/shm"])
@pytest.mark.parametrize(
    "change",
    [
        change_by_mapping,
        replace_file,
        Path.unlink,
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(b"x" * (2 << 20)),
    ],
)
def test_changed_image_does_not_spoil_the_next(iscsi_array_factory, monkeypatch, directory, change):
    monkeypatch.setenv("TMPDIR", directory)
    monkeypatch.setattr("tempfile.tempdir", directory)
    array = iscsi_array_factory("1M")
    with array.record_writes() as log:
        write(array.device(), 0, "ab")
    for state in log.crash_states():
        assert state.image.read_bytes() == state.read(0, 2048)
        change(state.image)


def test_changed_image_is_not_written_again_as_a_whole(iscsi_array, disk):
    def count_written_bytes():
        return int(re.findall(r"wchar: (\d+)", Path("/proc/thread-self/io").read_text())[0])

    iscsi_array.volume().write(0, b"o" * (4 << 20))
    with iscsi_array.record_writes() as log:
        write(disk, 3001, "a")
    first, second = log.crash_states()
    with open(first.image, "r+b") as image:
        image.write(b"repaired")

    before = count_written_bytes()
    path = second.image
    assert count_written_bytes() - before < 1 << 20
    assert path.read_bytes()[: 4 << 20] == second.read(0, 8192)


def test_hard_link_keeps_an_image(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        write(disk, 0, "a")
    first, second = log.crash_states()
    link = first.image.with_name("kept")
    link.hardlink_to(first.image)
    assert spell(second.image.read_bytes()[:512] + link.read_bytes()[:512]) == "a."


def test_image_keeps_a_repair_but_is_safe_from_a_late_writer(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        write(disk, 0, "a")
    first, second = log.crash_states()
    path = first.image

    with open(path, "r+b", buffering=0) as late:
        assert second.image != path and not path.exists()
        late.write(b"late")
    with open(second.image, "r+b") as image:
        assert spell(image.read(512)) == "a"
        image.write(b"repaired")
    assert second.image.read_bytes()[512:520] == b"repaired"


def test_files_end_with_the_log(iscsi_array, disk):
    with iscsi_array.record_writes() as log:
        write(disk, 0, "a")
    iscsi_array.close()
    directory = [state.image for state in log.crash_states()][-1].parents[1]
    del log
    gc.collect()
    assert not directory.exists()


def test_served_state_is_a_like_array_whose_changes_stay_there(iscsi_array_factory, tmp_path):
    volumes = [
        "1M,lun=2,full,vendor=ACME,physical=4096,max-transfer=64K,write-cache=on",
        f"2M,lun=5,emulate=lio,file={tmp_path}/disk",
    ]
    array = iscsi_array_factory(volumes)
    array.volume(2).write(0, make_blocks(b"ooo"))
    with array.record_writes() as log:
        write(array.device(2), 1, "a")
        write(array.device(5), 0, "b")
    *_, state = log.crash_states()

    with iscsi_array_factory(state, state_dir=tmp_path / "state") as served:
        for lun in 2, 5:
            assert served.device(lun).read_capacity() == array.device(lun).read_capacity()
            assert served.device(lun).inquiry() == array.device(lun).inquiry()
            assert served.volume(lun).wwid != array.volume(lun).wwid
        snapshot = served.snapshot()
        write(served.device(2), 2, "p")
        assert served.add_volume("1M", lun=9).read() == bytes(512)
        with served.record_writes() as recovery:
            write(served.device(2), 0, "r")
        assert list_states(recovery, 4) == ["oop.", "rop."]
        served.restore(snapshot)
        assert spell(served.volume(2).read(0, 4) + served.device(5).read(0)) == "ooo.b"
    assert spell(state.read(0, 4)) == "ooo."


def test_growth_direct_writes_and_power_cuts_are_recorded(iscsi_array_factory):
    array = iscsi_array_factory("1M", record=False)
    with array.record_writes() as log:
        write(array.device(), 0, "a")
        array.power_cut()
        array.restart()
        array.resize("2M")
        array.volume().write(4000, make_blocks(b"b"))
    states = [(spell(state.read()), state.image.stat().st_size >> 20) for state in log.crash_states()]
    assert states == [(".", 1), ("a", 1), (".", 2), (".", 2)]


@pytest.mark.parametrize(
    "change",
    [
        lambda array: array.add_volume("1M"),
        lambda array: array.remove_volume(1),
        lambda array: array.pairvol("snapshot", "restore", "volume0", "old", "--accept", "data:volume0"),
    ],
)
def test_change_that_the_record_lacks_is_an_error(iscsi_array_factory, tmp_path, change):
    array = iscsi_array_factory(["1M", "1M"], state_dir=tmp_path)
    array.pairvol("snapshot", "create", "volume0", "old")
    with array.record_writes() as log:
        array.volume().write(0, make_blocks(b"a"))
        change(array)
    with pytest.raises(UserError, match="added, removed or restored"):
        log.crash_states()


def test_full_disk_fails_the_log_and_not_the_workload(iscsi_array, disk, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with iscsi_array.record_writes() as log:
        monkeypatch.setattr(Record, "add_data", fail)
        write(disk, 0, "a")
    with pytest.raises(UserError, match="No space left on device"):
        log.crash_states()


def test_misuse_is_refused(iscsi_array, disk):
    snapshot = iscsi_array.snapshot()
    with iscsi_array.record_writes() as empty:
        for use, message in (
            (empty.crash_states, "still being recorded"),
            (iscsi_array.record_writes().__enter__, "already recording"),
            (lambda: iscsi_array.restore(snapshot), "cannot be recorded"),
        ):
            with pytest.raises(UserError, match=message):
                use()
    with iscsi_array.record_writes() as log:
        write(disk, 0, "a")

    state = next(log.crash_states())
    assert CrashState.in_use is state
    for use, message in (
        (empty.crash_states, "no write was recorded"),
        (lambda: log.crash_states(limit=0), "at least 1"),
        (lambda: log.mark(1), "has ended"),
        (lambda: state.get_image(1), "LUN 1 was not recorded"),
        (lambda: state.read(1 << 17), "not a range of LUN 0"),
    ):
        with pytest.raises(UserError, match=message):
            use()


def test_site_of_a_pair_cannot_record(active_active_pair):
    with pytest.raises(UserError, match="shared with another array"), active_active_pair.a.record_writes():
        pass


def test_recording_without_its_block_names_the_fix(iscsi_array):
    with pytest.raises(UserError, match=r"with array.record_writes\(\) as log"):
        iscsi_array.record_writes().crash_states()
