"""What the pages say of the code is what the code has: links, the map of the rooms, tables of answers, words, keys."""

import re
from pathlib import Path

import pytest

from initiator_shim.pairctl.arguments import ALIASES
from initiator_shim.pairctl.display import PairUnit, as_json
from storage_model.pair import timeouts
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.remote_copy.host_access import ACCESS_TABLE
from tests.model_check.invariants import CHECKED
from tests.support.architecture_rules import PACKAGES
from tests.support.pages import ROOT, Page, page, pages

PAIRS, CODECS, HOST_SIDE = "target/pairs/README.md", "storage_model/README.md", "initiator_shim/README.md"
_IN_CODE = re.compile(r"`([^`]+)`")


@pytest.mark.parametrize("each", pages(), ids=lambda each: each.name)
def test_links_lead_somewhere(each: Page) -> None:
    for link in each.links:
        if link.startswith(("https://", "http://")):
            continue
        path, _, anchor = link.partition("#")
        there = (each.path.parent / path).resolve() if path else each.path
        assert there.exists(), f"{each.name}: {link}"
        assert not anchor or anchor in Page(there).anchors, f"{each.name}: {link}"


def test_the_readme_is_read_in_one_sitting() -> None:
    assert len(page("README.md").text.splitlines()) <= 200


def test_each_page_is_reached_from_the_readme() -> None:
    reached, new = set[Path](), {ROOT / "README.md"}
    while new:
        reached |= new
        linked = {(path.parent / link.partition("#")[0]).resolve() for path in new for link in Page(path).links}
        new = {path for path in linked if path.suffix == ".md"} - reached
    assert reached == {each.path for each in pages()}


def _map() -> dict[str, str]:
    """What the README says of each room."""
    rows = re.findall(r"^\| `([\w/]+)/` \| (.+) \|$", page("README.md").text, re.MULTILINE)
    return dict(rows)


def test_the_map_has_every_room() -> None:
    modules = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    rooms = {path.parent.relative_to(ROOT).as_posix() for path in modules}
    assert rooms | {"tests", "scripts"} == set(_map())


@pytest.mark.parametrize("room", _map())
def test_the_map_names_files_that_are_there(room: str) -> None:
    names = [name for name in _IN_CODE.findall(_map()[room]) if name.endswith(".py")]
    assert names or room in ("tests", "scripts", "storage_model/process")
    assert [name for name in names if not (ROOT / room / name).exists()] == []


# ------------------------------------------------------------------------------------------------- tables of the pages


def test_what_hosts_may_do_with_a_half() -> None:
    rows = [(replica.value, access.reads.value, access.writes.value) for replica, access in ACCESS_TABLE.items()]
    assert page(PAIRS).table("half", "reads", "writes") == rows


def test_times_of_stretched_pairs() -> None:
    rows = [seconds for _, seconds in page(PAIRS).table("what", "seconds")]
    witness = timeouts.LINK_FLAP_SECONDS, timeouts.LINK_FLAP_SECONDS + timeouts.P_VOL_HEAD_START_SECONDS
    disk = (
        timeouts.DISK_IO_TIMEOUT_TICKS * timeouts.HEARTBEAT_INTERVAL_SECONDS,
        timeouts.DISK_FLUSH_TIMEOUT_TICKS * timeouts.HEARTBEAT_INTERVAL_SECONDS,
    )
    times = timeouts.STRETCHED_PEER_TIMEOUT_SECONDS, *witness, *disk, timeouts.MAX_IO_HOLD_SECONDS
    assert rows[: len(times)] == [f"{seconds:g}" for seconds in times]


def test_sense_codes() -> None:
    rows = {
        (f"{refusal.sense_key:X}h {refusal.asc_ascq >> 8:02X}h/{refusal.asc_ascq & 0xFF:02X}h", refusal.text)
        for refusal in Refusal
    }
    assert set(page(CODECS).table("sense", "reason")) == rows


def test_service_actions() -> None:
    rows = {(f"{verb:02X}h", verb.name.replace("_", " ")) for verb in PairOut}
    assert {row[:2] for row in page(CODECS).table("service action", "verb", "remark")} == rows


def test_frame_types() -> None:
    cells = [types for _, types in page(CODECS).table("frames", "types")]
    assert sorted(", ".join(cells).split(", ")) == sorted(kind.name for kind in FrameType)


def test_verbs_of_pairctl() -> None:
    rows = page(HOST_SIDE).table("verb", "CCI", "what it does")
    words = {word for verb, *_ in rows for code in _IN_CODE.findall(verb) for word in code.split()[:1]}
    assert words == {*ALIASES, "status"}


def test_keys_of_json() -> None:
    status = PairStatus(
        PairRole.SMPL, PairState.SMPL, FenceLevel.DATA, StatusFlag.NONE,
        0, 0, 0, 0, 0, 0, "", "", "", None, "", "", "",
    )  # fmt: skip
    keys = [key for cell, _ in page(HOST_SIDE).table("key", "value") for key in _IN_CODE.findall(cell)]
    assert {*keys, "lun", "peer"} == set(as_json(PairUnit(0, status)))
    assert len(keys) == len(set(keys))


def test_invariants_and_words_are_defined_once() -> None:
    numbers = re.findall(r"^\| (I\d+) \|", page(PAIRS).text, re.MULTILINE)
    assert numbers == [f"I{number}" for number in range(1, 11)]
    assert {name for name in CHECKED if re.fullmatch(r"I\d+", name)} <= set(numbers)
    words = [word for cell, _ in page(PAIRS).table("word", "what it means here") for word in cell.split(", ")]
    assert len(words) == len(set(words))
