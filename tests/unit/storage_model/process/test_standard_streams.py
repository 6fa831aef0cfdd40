"""What a program has said and nobody has read: in order, whole, bounded, and what is missing is told."""

import errno

from storage_model.process.standard_streams import OutputQueue

FULL = OSError(errno.ENOSPC, "No space left on device")


def taken(output: OutputQueue) -> str:
    """Everything that waits, written without a fault."""
    parts = []
    while lines := output.begin_write():
        output.end_write(len(lines))
        parts.append(lines)
    return b"".join(parts).decode()


def test_lines_come_in_order() -> None:
    output = OutputQueue()
    for number in range(100):
        output.add(f"{number}\n".encode())
    assert taken(output) == "".join(f"{number}\n" for number in range(100))
    assert output.is_idle and output.error is None


def test_of_too_many_lines_the_last_ones_are_kept_and_the_rest_is_counted() -> None:
    output = OutputQueue(limit=30)
    for number in range(1000):
        output.add(f"{number:09}\n".encode())
    assert taken(output) == (
        "(997 lines dropped: the reader of this output is too slow)\n000000997\n000000998\n000000999\n"
    )
    output.add(b"later\n")
    assert taken(output) == "later\n"


def test_one_text_is_whole_however_long_it_is() -> None:
    output = OutputQueue(limit=10)
    output.add(b"x" * 100 + b"\nready\n")
    assert taken(output) == "x" * 100 + "\nready\n"


def test_it_is_not_idle_while_a_line_is_being_written() -> None:
    output = OutputQueue()
    output.add(b"last words\n")
    assert output.begin_write() and not output.is_idle
    output.end_write(11)
    assert output.is_idle


def test_lines_that_a_full_disk_did_not_take_are_told_when_it_does() -> None:
    output = OutputQueue()
    output.add(b"one\n")
    output.add(b"two\n")
    for _ in range(2):
        output.begin_write()
        output.end_write(0, FULL)
    assert output.begin_write() == b"" and output.error is FULL
    output.add(b"three\n")
    assert taken(output) == "(2 lines dropped: No space left on device)\nthree\n"


def test_the_count_survives_when_its_own_line_is_lost() -> None:
    output = OutputQueue()
    for _ in range(3):
        output.add(b"lost\n")
        output.begin_write()
        output.end_write(0, FULL)
    output.add(b"there\n")
    assert taken(output).startswith("(3 lines ")


def test_what_is_left_out_during_a_write_is_counted_too() -> None:
    output = OutputQueue(limit=10)
    output.add(b"a\n")
    output.begin_write()
    for _ in range(4):
        output.add(b"123456789\n")
    output.end_write(2)
    assert taken(output) == "(3 lines dropped: the reader of this output is too slow)\n123456789\n"


def test_a_line_that_broke_off_does_not_spoil_the_next_one() -> None:
    output = OutputQueue()
    output.add(b"a long line\n")
    output.begin_write()
    output.end_write(6, FULL)
    output.add(b"next\n")
    assert taken(output) == "\n(1 lines dropped: No space left on device)\nnext\n"
