"""The bounded queue for stdout and stderr: lines stay whole and in order, and dropped lines are reported."""

import errno

from storage_model.process.standard_streams import OutputQueue

FULL = OSError(errno.ENOSPC, "No space left on device")


def drain(output: OutputQueue) -> str:
    """Write all queued lines successfully and return them."""
    parts = []
    while lines := output.begin_write():
        output.end_write(len(lines))
        parts.append(lines)
    return b"".join(parts).decode()


def test_lines_come_in_order() -> None:
    output = OutputQueue()
    for number in range(100):
        output.add(f"{number}\n".encode())
    assert drain(output) == "".join(f"{number}\n" for number in range(100))
    assert output.is_idle and output.error is None


def test_overflow_keeps_the_newest_lines_and_counts_the_rest() -> None:
    output = OutputQueue(limit=30)
    for number in range(1000):
        output.add(f"{number:09}\n".encode())
    assert drain(output) == (
        "(997 lines dropped: the reader of this output is too slow)\n000000997\n000000998\n000000999\n"
    )
    output.add(b"later\n")
    assert drain(output) == "later\n"


def test_single_text_over_the_limit_is_not_truncated() -> None:
    output = OutputQueue(limit=10)
    output.add(b"x" * 100 + b"\nready\n")
    assert drain(output) == "x" * 100 + "\nready\n"


def test_queue_is_not_idle_during_a_write() -> None:
    output = OutputQueue()
    output.add(b"last words\n")
    assert output.begin_write() and not output.is_idle
    output.end_write(11)
    assert output.is_idle


def test_lines_lost_to_a_full_disk_are_reported_by_the_next_write() -> None:
    output = OutputQueue()
    output.add(b"one\n")
    output.add(b"two\n")
    for _ in range(2):
        output.begin_write()
        output.end_write(0, FULL)
    assert output.begin_write() == b"" and output.error is FULL
    output.add(b"three\n")
    assert drain(output) == "(2 lines dropped: No space left on device)\nthree\n"


def test_drop_count_survives_the_loss_of_its_own_report() -> None:
    output = OutputQueue()
    for _ in range(3):
        output.add(b"lost\n")
        output.begin_write()
        output.end_write(0, FULL)
    output.add(b"there\n")
    assert drain(output).startswith("(3 lines ")


def test_lines_dropped_during_a_write_are_counted() -> None:
    output = OutputQueue(limit=10)
    output.add(b"a\n")
    output.begin_write()
    for _ in range(4):
        output.add(b"123456789\n")
    output.end_write(2)
    assert drain(output) == "(3 lines dropped: the reader of this output is too slow)\n123456789\n"


def test_partly_written_line_is_terminated_before_the_next() -> None:
    output = OutputQueue()
    output.add(b"a long line\n")
    output.begin_write()
    output.end_write(6, FULL)
    output.add(b"next\n")
    assert drain(output) == "\n(1 lines dropped: No space left on device)\nnext\n"
