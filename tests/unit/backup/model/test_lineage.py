"""The points that a vault holds, and the one that ``latest`` means, after each kind of break and without one."""

from dataclasses import dataclass, replace
from itertools import count

import pytest

from storage_model.errors import UserError
from storage_model.pair.restored_wwid import make_restored_wwid
from target.backup.model.lineage import Mark, check_continues, choose_latest, continue_line, list_newer
from target.backup.model.policy import MAX_HOLDS, Policy, Rules
from target.backup.model.protocol import Provenance, RecoveryPoint, Sender, VolumeShape
from target.catalog.periods import DAY_SECONDS
from target.catalog.retention import Retention

pytestmark = pytest.mark.sample("one case")

RESTORED = make_restored_wwid("5" * 32)
RENEWED = "renewed"
"""The WWID under which a replica has kept the data that it had as "w"."""
_ids = map(str, count())


@dataclass
class Site:
    sender: Sender
    wwid: str = "w"
    mark: Mark = Mark()  # noqa: RUF009 - frozen

    def place(self, points: list[RecoveryPoint]) -> Provenance:
        present = Provenance(next(_ids), wwids={"db": self.wwid}, sender=self.sender)
        histories = {"db": ("w", RENEWED)} if self.wwid == RENEWED else {}
        provenance, self.mark = continue_line(points, self.mark, present, histories)
        return provenance


class History:
    """A vault that keeps only the newest point besides those that it holds. Each point is named after its data."""

    def __init__(self) -> None:
        self.berlin = Site(Sender("b", 10, "c", 20, is_mirrored=True))
        self.paris = Site(Sender("c", 20, "b", 10))
        self.points: list[RecoveryPoint] = []
        self.policy = Policy()
        self.now = 1000.0

    def send(self, site: Site, *contents: str, is_manual: bool = False, every_seconds: int = 60) -> None:
        for data in contents:
            provenance = replace(site.place(self.points), is_manual=is_manual)
            site.mark = replace(site.mark, line=provenance.line, number=provenance.number)
            check_continues(self.points, provenance)
            self.now += 60
            point = RecoveryPoint("db", data, next(_ids), "site", self.now, 0, (VolumeShape("db", 512, 512),), "")
            self.points.append(
                replace(point, provenance=provenance, contents={"db": data}, every_seconds=every_seconds)
            )
            self.expire()

    def pass_days(self, days: int) -> None:
        """Let time pass in which a point has arrived and expired each minute."""
        self.now += days * DAY_SECONDS
        for site in (self.berlin, self.paris):
            site.mark = replace(site.mark, number=site.mark.number + days * DAY_SECONDS // 60)

    def expire(self) -> None:
        self.policy = self.policy.update(self.points)
        self.points = [each for each in self.policy.explain(self.points, Rules(Retention(1))) if each.kept]

    def release(self, data: str) -> None:
        self.policy = self.policy.without_holds(self.points[self.kept.index(data)], self.points)
        self.expire()

    def list_newer(self, site: Site) -> list[str]:
        return [each.point for each in list_newer(self.points, site.place(self.points))]

    @property
    def kept(self) -> list[str]:
        return [each.point for each in self.points]

    @property
    def latest(self) -> str:
        return choose_latest(self.points).point

    def expect_break(self, site: Site, last: str) -> None:
        """Check that ``site`` is warned, and that its points neither displace ``last`` nor become ``latest``."""
        assert self.list_newer(site) == [last]
        self.send(site, "x", "y")
        self.pass_days(400)
        self.send(site, "z")
        assert self.kept == [last, "z"] and self.list_newer(site) == [last]
        with pytest.raises(UserError, match=f"give {last} from site or z from site"):
            choose_latest(self.points)

    def expect_no_break(self, site: Site) -> None:
        assert not self.list_newer(site)
        self.send(site, "x", "y")
        assert self.kept == ["y"] and self.latest == "y"


@pytest.fixture
def history() -> History:
    history = History()
    history.send(history.berlin, "old", "good")
    return history


def send_alone(history: History) -> None:
    history.berlin.sender = replace(history.berlin.sender, is_mirrored=False)
    history.send(history.berlin, "alone")


def test_failover_and_failback_continue_the_history(history: History) -> None:
    history.expect_no_break(history.paris)
    history.berlin.sender = replace(history.berlin.sender, generation=11, peer_generation=21)  # it was resynced
    history.expect_no_break(history.berlin)


def test_survivor_continues_the_history_after_the_removal_of_its_peer(history: History) -> None:
    assert not history.list_newer(history.paris)
    history.paris.sender = Sender("c")
    history.expect_no_break(history.paris)


def test_volume_that_is_added_again_after_a_point_without_it_is_a_break(history: History) -> None:
    good = history.points[-1]
    history.points.append(
        replace(good, id="f", point="without", contents={}, provenance=replace(good.provenance, wwids={}))
    )
    history.expire()
    assert history.kept == ["good", "without"] and history.latest == "without"
    history.berlin.wwid = "new"
    history.send(history.berlin, "x")
    with pytest.raises(UserError, match="give good from site or x"):
        choose_latest(history.points)


def test_new_disk_is_a_break(history: History) -> None:
    history.berlin.wwid = "new"
    history.expect_break(history.berlin, "good")


def test_latest_passes_over_the_points_of_an_empty_disk(history: History) -> None:
    history.berlin.wwid = "new"
    history.send(history.berlin, "", "")
    assert history.latest == "good"


def test_rolled_back_machine_is_a_break(history: History) -> None:
    earlier = replace(history.berlin)
    history.send(history.berlin, "later")
    history.expect_break(earlier, "later")


def test_takeover_by_a_rolled_back_peer_is_a_break(history: History) -> None:
    history.paris.sender = replace(history.paris.sender, generation=19)
    history.expect_break(history.paris, "good")


def test_takeover_that_is_stale_without_knowing_it_is_a_break_also_after_a_reconnection(history: History) -> None:
    send_alone(history)
    assert history.list_newer(history.paris)
    history.paris.sender = replace(history.paris.sender, peer_generation=11)
    history.expect_break(history.paris, "alone")


def test_takeover_that_is_known_to_be_stale_is_a_break(history: History) -> None:
    send_alone(history)
    history.paris = Site(replace(history.paris.sender, peer_generation=11), RENEWED)
    history.expect_break(history.paris, "alone")


def test_takeover_that_loses_only_writes_after_the_last_point_is_no_break(history: History) -> None:
    history.paris.wwid = RENEWED
    history.expect_no_break(history.paris)


def test_wwid_that_has_inherited_one_point_does_not_inherit_a_later_one(history: History) -> None:
    history.paris.wwid = RENEWED
    assert not history.list_newer(history.paris)
    send_alone(history)
    history.paris.sender = replace(history.paris.sender, peer_generation=11)
    history.expect_break(history.paris, "alone")


def test_kept_site_continues_its_own_line_although_the_discarded_site_has_sent_last(history: History) -> None:
    send_alone(history)
    history.send(history.paris, "discarded")
    history.berlin.wwid = RENEWED
    history.berlin.sender = replace(history.berlin.sender, peer_generation=21)
    history.expect_break(history.berlin, "discarded")


def test_takeover_of_a_damaged_replica_is_a_break(history: History) -> None:
    history.paris = Site(history.paris.sender, RENEWED, Mark(doubted=frozenset("w")))
    history.expect_break(history.paris, "good")


def test_both_sites_of_a_split_brain_keep_their_last_point(history: History) -> None:
    history.berlin.sender = replace(history.berlin.sender, is_mirrored=False)
    for number in range(3):
        history.send(history.paris, f"paris {number}")
        history.send(history.berlin, f"berlin {number}")
    assert history.kept == ["paris 2", "berlin 2"]


def test_transfer_that_continues_a_point_with_a_successor_is_refused(history: History) -> None:
    late = history.paris.place(history.points)
    history.send(history.berlin, "later")
    with pytest.raises(UserError, match="has just added another"):
        check_continues(history.points, late)


def test_restore_resolves_a_break_and_holds_the_replaced_data_for_a_time(history: History) -> None:
    history.berlin.wwid = "new"
    history.send(history.berlin, "wrong")
    history.berlin.wwid = RESTORED
    assert not history.list_newer(history.berlin)
    history.send(history.berlin, "x", "y")
    assert history.kept == ["good", "wrong", "y"] and history.latest == "y"
    history.pass_days(30)
    history.expect_no_break(history.berlin)


def test_hold_counts_from_the_restore_and_not_from_the_break(history: History) -> None:
    history.berlin.wwid = "new"
    history.send(history.berlin, "first")
    history.policy = history.policy.with_hold(history.points[-1])
    history.pass_days(35)
    history.send(history.berlin, "x", "wrong")
    history.berlin.wwid = RESTORED
    history.send(history.berlin, "restored")
    history.pass_days(29)
    history.send(history.berlin, "x", "y")
    assert history.kept == ["good", "first", "wrong", "y"]


def test_rollback_to_restored_data_is_a_break(history: History) -> None:
    history.berlin.wwid = RESTORED
    history.send(history.berlin, "restored")
    history.release("good")
    earlier = replace(history.berlin)
    history.send(history.berlin, "later")
    history.expect_break(earlier, "later")


def test_release_ends_a_break(history: History) -> None:
    history.berlin.wwid = "new"
    history.send(history.berlin, "wanted")
    history.release("good")
    history.expect_no_break(history.berlin)


def test_vault_that_has_lost_its_last_point_is_continued(history: History) -> None:
    earlier = list(history.points)
    history.send(history.berlin, "lost")
    history.points = earlier
    history.expect_no_break(history.berlin)


def test_flood_of_breaks_and_of_manual_points_displaces_no_earlier_hold(history: History) -> None:
    history.send(history.berlin, "manual", is_manual=True)
    history.send(history.berlin, "last")
    for number in range(3 * MAX_HOLDS):
        history.berlin.wwid = str(number)
        history.send(history.berlin, f"flood {number}", is_manual=number % 2 == 0)
    assert history.kept[:2] == ["manual", "last"] and len(history.kept) <= 2 * MAX_HOLDS + 1


def test_manual_point_is_held_for_a_time_and_a_held_one_until_its_release(history: History) -> None:
    history.policy = history.policy.with_hold(history.points[-1])
    history.send(history.berlin, "manual", is_manual=True)
    history.pass_days(29)
    history.send(history.berlin, "x")
    assert history.kept == ["good", "manual", "x"]
    history.pass_days(1)
    history.send(history.berlin, "x", "y")
    assert history.kept == ["good", "y"]
    history.release("good")
    assert history.kept == ["y"]


def test_one_wrong_reading_of_the_clock_ends_no_hold(history: History) -> None:
    history.send(history.berlin, "manual", is_manual=True)
    history.send(history.berlin, "x")
    for days, data in ((40, "ahead"), (-40, "y")):
        history.now += days * DAY_SECONDS
        history.send(history.berlin, data)
    assert history.kept == ["manual", "y"]


@pytest.mark.parametrize("offsets", [(0, 400, 400), (0, -400, -400), (0, 400, 0), (0, -400, 0), (400, 0, 0)], ids=str)
def test_holds_last_their_time_whatever_the_clock_shows(history: History, offsets: tuple[int, int, int]) -> None:
    first, second, third = (history.now + 2e9 + days * DAY_SECONDS for days in offsets)
    history.now = first
    history.send(history.berlin, "manual", is_manual=True)
    history.send(history.berlin, "replaced")
    history.now = second + 120
    history.berlin.wwid = RESTORED
    history.send(history.berlin, "x", "y", "z")
    history.now = third + 300

    history.pass_days(29)
    history.send(history.berlin, "x", "y")
    assert history.kept == ["manual", "replaced", "y"]
    history.pass_days(2)
    history.expect_no_break(history.berlin)


@pytest.mark.parametrize(("announced", "expected"), [(0, 60), (366 * DAY_SECONDS, 60), (10, 10)])
def test_source_can_only_shorten_the_expected_interval(history: History, announced: int, expected: int) -> None:
    history.send(history.berlin, "x", "y", every_seconds=announced)
    assert history.policy.find_interval(history.points) == expected


def test_point_that_lacks_a_volume_is_not_latest_until_the_volume_returns(history: History) -> None:
    good = history.points[-1]
    partial = replace(good, id="f", point="partial", provenance=replace(good.provenance, wwids={}, lacks=("db",)))
    history.points.append(replace(partial, contents={"log": "x"}, volumes=(VolumeShape("log", 512, 512),)))
    history.expire()
    with pytest.raises(UserError, match="give good from site or partial"):
        choose_latest(history.points)
    history.expect_no_break(history.berlin)
