"""The health findings and the space use of snapshots."""

from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import ImageState, ImageStatus, StatusFlag
from target.api.health_report import Kind
from target.api.site_facts import FileSystemFacts, LinkFacts, SiteFacts, SnapshotFacts, VolumeFacts
from target.health.evaluate import evaluate_health
from target.health.findings.sites import check_site
from target.health.findings.snapshots import suggest_freeing_space
from target.health.monitor import measure_file_systems
from tests.support.health import P_VOL, format_health

GIB = 1 << 30
NIGHTLY = SnapshotFacts("shop", "nightly", 1.0, GIB, volumes=("db", "logs"))
BERLIN = SiteFacts("berlin", "1", link=LinkFacts("paris", "2", is_up=True))


def describe(snapshot: SnapshotFacts, *file_systems: FileSystemFacts) -> str:
    paris = SiteFacts("paris", "2", file_systems=file_systems, snapshots=(snapshot,))
    return "\n".join(format_health(evaluate_health(BERLIN, paris, {}, 0.0)))


def test_valid_snapshot_is_healthy_and_its_space_is_shown() -> None:
    assert describe(NIGHTLY).startswith("HEALTHY") and describe(NIGHTLY).endswith("Snapshots use 1.0 GiB at paris")


@pytest.mark.parametrize(
    ("changes", "finding", "command"),
    [
        ({"problem": "damaged"}, "snapshot nightly at paris is invalid", "snapshot delete shop nightly"),
        ({"problem": "damaged", "exported_to": "a"}, "is invalid", "snapshot unexport shop nightly --site paris &&"),
        ({"export_problem": "damaged"}, "is not served", "snapshot unexport shop nightly"),
        (
            {"export_problem": "LUN 1 is taken", "has_export_writes": True},
            "is not served",
            "snapshot unexport shop nightly --site paris --accept data:shop/nightly",
        ),
    ],
)
def test_problem_is_a_finding_with_a_command(changes: dict, finding: str, command: str) -> None:
    text = describe(replace(NIGHTLY, **changes))
    assert text.startswith("AT RISK") and finding in text.splitlines()[0] and f": pairvol {command}" in text


@pytest.mark.parametrize("state", [PairState.COPY, PairState.PAIR])
def test_dropped_resync_image_of_the_peer_is_reported_until_the_pair_is_in_sync(state: PairState) -> None:
    volume = VolumeFacts("db", 0, GIB, "db")
    paris = SiteFacts("paris", "2", (replace(volume, image_problem="no space"),))
    health = evaluate_health(replace(BERLIN, volumes=(volume,)), paris, {"db": replace(P_VOL, state=state)}, 0.0)
    found = [(each.site, each.detail[:8]) for each in health.findings if each.kind is Kind.RESYNC_IMAGE_DROPPED]
    assert found == ([("paris", "no space")] if state is PairState.COPY else [])


@pytest.mark.parametrize("recorded", ["", "no space"])
def test_dropped_local_resync_image_is_one_finding(recorded: str) -> None:
    site = replace(BERLIN, volumes=(VolumeFacts("db", 0, GIB, "db", image_problem=recorded),))
    status = replace(P_VOL, state=PairState.COPY, image=ImageStatus(ImageState.DROPPED, problem="no space"))
    findings = evaluate_health(site, None, {"db": status}, 0.0).findings
    assert [each.kind for each in findings if "no space" in each.detail] == [Kind.RESYNC_IMAGE_DROPPED]


def test_deletion_that_would_serve_a_half_restored_volume_is_suggested_with_a_warning() -> None:
    assert "served half restored): pairvol" in describe(replace(NIGHTLY, problem="damaged", is_restore_failed=True))


def test_low_space_is_reported_before_writes_fail() -> None:
    disk = FileSystemFacts("/srv", 1000 * GIB, 7 * GIB, snapshot_volumes=("db",))
    assert "writes to db will fail below 4.0 GiB" in describe(NIGHTLY, disk)
    assert (
        "To free up to 1.0 GiB: pairvol snapshot delete shop nightly --site paris --accept snapshots:shop"
        in describe(NIGHTLY, disk)
    )
    for harmless in (replace(disk, free_bytes=9 * GIB), replace(disk, snapshot_volumes=())):
        assert describe(NIGHTLY, harmless).startswith("HEALTHY")


@pytest.mark.parametrize("free_bytes", [0, 3 * GIB])
def test_writes_are_said_to_fail_once_the_reserve_is_reached(free_bytes: int) -> None:
    text = describe(NIGHTLY, FileSystemFacts("/srv", 1000 * GIB, free_bytes, snapshot_volumes=("db",)))
    assert "writes to db fail if a snapshot needs the old data, until more than 4.0 GiB is free" in text
    assert "will fail" not in text


def test_warning_comes_earlier_if_the_snapshots_can_grow_by_more() -> None:
    def list_kinds(size_bytes: int, free_bytes: int) -> list[Kind]:
        volume = VolumeFacts("db", 0, size_bytes)
        disk = FileSystemFacts("/srv", 1000 * GIB, free_bytes, snapshot_volumes=(volume.name,))
        return [each.kind for each in check_site(replace(BERLIN, volumes=(volume,), file_systems=(disk,)))]

    assert list_kinds(500 * GIB, 99 * GIB) == [Kind.LOW_SPACE]
    assert list_kinds(500 * GIB, 101 * GIB) == list_kinds(50 * GIB, 99 * GIB) == []


def test_empty_older_snapshot_is_named_too_because_it_would_take_over_the_data() -> None:
    idle = replace(NIGHTLY, scope="mail", name="idle", used_bytes=0, volumes=("mail",))
    snapshots = idle, replace(NIGHTLY, name="empty", used_bytes=0), NIGHTLY, replace(NIGHTLY, name="newer")
    disk = FileSystemFacts("/srv", 1000 * GIB, 7 * GIB, snapshot_volumes=("db", "mail"))
    (fix,) = suggest_freeing_space(replace(BERLIN, snapshots=snapshots), disk)
    assert [each.operands for each in fix.requests] == [("shop", "empty"), ("shop", "nightly")]


def test_snapshot_in_another_file_system_is_not_suggested_for_deletion() -> None:
    text = describe(NIGHTLY, FileSystemFacts("/srv", 1000 * GIB, 7 * GIB, snapshot_volumes=("mail",)))
    assert "writes to mail will fail" in text and "snapshot delete" not in text


def test_file_system_with_side_files_is_marked(tmp_path: Path) -> None:
    (found,) = measure_file_systems(tmp_path, [], [("db", tmp_path), ("mail", tmp_path / "missing")])
    assert found.snapshot_volumes == ("db",)


@pytest.mark.parametrize("is_held_here", [True, False])
def test_resync_that_waits_for_room_is_reported_with_the_command_that_confirms_it(is_held_here: bool) -> None:
    volume = VolumeFacts("db", 0, GIB, "db")
    berlin = replace(BERLIN, volumes=(replace(volume, is_resync_held=is_held_here),))
    paris = SiteFacts("paris", "2", (replace(volume, is_resync_held=not is_held_here),))
    status = replace(P_VOL, state=PairState.PSUE, flags=P_VOL.flags | StatusFlag.PEER_STALE)
    findings = evaluate_health(berlin, paris, {"db": status}, 0.0).findings
    (finding,) = (each for each in findings if each.kind in (Kind.RESYNC_HELD, Kind.STALE))
    (fix,) = finding.fixes
    assert "no room for a resync image" in finding.text
    assert fix.command == "pairvol pair resync quorum0 --from berlin"


@pytest.mark.parametrize(
    ("state", "is_link_up", "commands"),
    [
        (ImageState.RESTORE_FAILED, False, ["pairvol pair takeover qgrp"]),
        (ImageState.RESTORE_FAILED, True, ["pairvol pair resync qgrp --from paris --incomplete"]),
        (ImageState.LOST, False, []),
        (ImageState.LOST, True, ["pairvol pair resync qgrp --from paris --incomplete"]),
    ],
)
def test_failed_restore_of_a_resync_image_is_repeated_only_if_the_image_is_intact(
    state: ImageState, is_link_up: bool, commands: list[str]
) -> None:
    site = replace(BERLIN, volumes=(VolumeFacts("db", 0, GIB, "db"),))
    flags = StatusFlag.LINK_UP if is_link_up else StatusFlag(0)
    status = replace(P_VOL, state=PairState.PSUE, flags=flags, image=ImageStatus(state, problem="I/O error"))

    findings = evaluate_health(site, None, {"db": status}, 0.0).findings

    (finding,) = [each for each in findings if each.kind is Kind.IMAGE_RESTORE_FAILED]
    assert finding.detail == "I/O error"
    assert [fix.command for fix in finding.fixes] == commands
