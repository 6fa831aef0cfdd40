"""Signal handling in the benchmark: a signal is not lost, even if the interpreter cannot raise an exception."""

import os
import signal

import pytest

from scripts.benchmark import interrupts


class Interrupted:
    def __del__(self) -> None:
        os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_raises_keyboard_interrupt_and_the_old_handler_is_restored(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with interrupts.as_keyboard_interrupts(), pytest.raises(KeyboardInterrupt):
        os.kill(os.getpid(), number)
    assert signal.getsignal(number) is before


def test_signal_in_a_finalizer_is_raised_by_the_next_check(capsys: pytest.CaptureFixture[str]) -> None:
    with interrupts.as_keyboard_interrupts():
        interrupts.check()
        del_me = Interrupted()
        del del_me
        with pytest.raises(KeyboardInterrupt):
            interrupts.check()
    with interrupts.as_keyboard_interrupts():
        interrupts.check()
    assert capsys.readouterr().err == ""
