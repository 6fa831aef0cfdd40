"""The explorer's judge of what hosts have seen of one block."""

from tests.model_check.history import COMPARE, GOOD, MISCOMPARE, READ, WRITE, Histories, Operation


def test_read_finds_a_write_under_way_or_not_yet() -> None:
    histories = Histories()
    begun = histories.begin(histories.begin(0, Operation(1, WRITE)), Operation(-1, READ))
    assert histories.end(begun, -1, 0) is not None and histories.end(begun, -1, 1) is not None
    assert histories.end(begun, -1, 2) is None


def test_what_was_read_is_not_unwritten() -> None:
    histories = Histories()
    begun = histories.begin(histories.begin(0, Operation(1, WRITE)), Operation(-1, READ))
    seen = histories.end(begun, -1, 1)
    assert seen is not None
    again = histories.begin(seen, Operation(-1, READ))
    assert histories.end(again, -1, 0) is None and histories.end(again, -1, 1) is not None


def test_write_that_was_given_up_may_come_once_and_late() -> None:
    histories = Histories()
    lost = histories.give_up(histories.begin(0, Operation(1, WRITE)), 1)
    history = histories.end(histories.begin(lost, Operation(2, WRITE)), 2, GOOD)
    for value in (2, 1):
        assert history is not None
        history = histories.end(histories.begin(history, Operation(-1, READ)), -1, value)
    assert history is not None
    assert histories.end(histories.begin(history, Operation(-1, READ)), -1, 2) is None


def test_compare_and_write_does_not_meet_itself() -> None:
    histories = Histories()
    begun = histories.begin(0, Operation(1, COMPARE))
    assert histories.end(begun, 1, GOOD) is not None
    assert histories.end(begun, 1, MISCOMPARE) is None
