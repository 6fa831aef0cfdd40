"""The model checker's linearizability check."""

from tests.campaigns.model_check.history import COMPARE, GOOD, MISCOMPARE, READ, WRITE, Histories, Operation


def test_read_concurrent_with_write_may_return_old_or_new_value() -> None:
    histories = Histories()
    begun = histories.begin(histories.begin(0, Operation(1, WRITE)), Operation(-1, READ))
    assert histories.end(begun, -1, 0) is not None and histories.end(begun, -1, 1) is not None
    assert histories.end(begun, -1, 2) is None


def test_read_cannot_return_old_value_after_new_value_was_read() -> None:
    histories = Histories()
    begun = histories.begin(histories.begin(0, Operation(1, WRITE)), Operation(-1, READ))
    seen = histories.end(begun, -1, 1)
    assert seen is not None
    again = histories.begin(seen, Operation(-1, READ))
    assert histories.end(again, -1, 0) is None and histories.end(again, -1, 1) is not None


def test_abandoned_write_may_take_effect_late_but_only_once() -> None:
    histories = Histories()
    lost = histories.give_up(histories.begin(0, Operation(1, WRITE)), 1)
    history = histories.end(histories.begin(lost, Operation(2, WRITE)), 2, GOOD)
    for value in (2, 1):
        assert history is not None
        history = histories.end(histories.begin(history, Operation(-1, READ)), -1, value)
    assert history is not None
    assert histories.end(histories.begin(history, Operation(-1, READ)), -1, 2) is None


def test_lone_compare_and_write_of_matching_block_cannot_miscompare() -> None:
    histories = Histories()
    begun = histories.begin(0, Operation(1, COMPARE))
    assert histories.end(begun, 1, GOOD) is not None
    assert histories.end(begun, 1, MISCOMPARE) is None
