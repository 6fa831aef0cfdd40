"""Tables, colours and progress on a terminal, and plain text elsewhere."""

import sys
from collections import Counter
from dataclasses import replace

import pytest

from storage_model.pair.states import PairState
from target.api.progress import Progress
from target.command_framework.progress_view import ProgressView, present_progress
from target.health.cli.view import present_status
from target.runtime.output.blocks import GOOD, Advice, Bar, Block, Paragraph, Styled, Table, format_plain
from target.runtime.output.streams import LiveOutput, render
from tests.support.health import P_VOL, health_of
from tests.support.terminal import FakeTerminal, draw

IQN = "iqn.1993-08.org.debian:01:5f3c9a7be21d"
WWID = "36001405" + "a" * 25
COMMAND = "pairvol pair takeover shop" + " --accept data:shop" * 6
TABLE = Table(
    ("HOST", "SIZE", "WWID", "VOLUMES", "STATE"),
    [(IQN, "1.0 GiB", WWID, ", ".join(f"db-log-{n}" for n in range(12)), Styled("in sync, protected", GOOD))],
    details=("SIZE",),
)
ERASE_LINE = "\x1b[2K"


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> FakeTerminal:
    for name, value in {"TERM": "xterm", "COLUMNS": "80", "LINES": "24"}.items():
        monkeypatch.setenv(name, value)
    return FakeTerminal()


def count_words(lines: list[str]) -> Counter[str]:
    return Counter(" ".join(lines).split())


@pytest.mark.parametrize("block", [TABLE, Paragraph("  berlin    ", f"the host {IQN} has a read-only path " * 4)])
def test_output_fits_every_width_and_keeps_every_word(block: Block) -> None:
    for columns in range(40, 161, 4):
        lines = draw([block], columns)
        assert max(map(len, lines)) <= columns
        assert count_words(lines) == count_words(format_plain([block]))


def test_table_that_fits_has_the_layout_of_a_pipe() -> None:
    plain = format_plain([TABLE])
    assert draw([TABLE], len(plain[1])) == plain


def test_details_and_then_the_widest_columns_move_below_the_row() -> None:
    assert draw([TABLE], 80)[1:3] == [f"{IQN}  in sync, protected", f"  SIZE 1.0 GiB  WWID {WWID}"]


def test_name_that_is_wider_than_the_terminal_is_complete() -> None:
    assert IQN * 3 in "".join(draw([Table(("HOST", "CHAP"), [(IQN * 3, "none")])], 80))


@pytest.mark.parametrize(
    "block",
    [
        COMMAND,
        Advice("If paris is off", COMMAND),
        Paragraph("note: ", f"run {COMMAND}, and then wait"),
        replace(TABLE, notes=[[COMMAND]]),
    ],
)
def test_command_is_never_wrapped(block: Block) -> None:
    assert any(COMMAND in line for line in draw([block], 80, has_colour=True))


@pytest.mark.parametrize(
    "text",
    [
        "hidden from hosts: pairvol volume add has not finished since 2027-01-01 12:00:00",
        "run pairvol volume list (it shows the size and the state of each volume)",
        "if pairvol site list --credentials at paris shows this fingerprint",
        "pairvol 0.2.0 cannot read the state directory after the upgrade of its format",
    ],
)
def test_sentence_that_mentions_a_command_is_wrapped(text: str) -> None:
    assert max(map(len, draw([Paragraph("  shop      ", text)], 50))) <= 50


def test_redrawn_output_shows_no_part_of_a_long_command(terminal: FakeTerminal) -> None:
    LiveOutput(terminal).show([Advice("If paris is off", COMMAND)])
    assert "takeover" not in terminal.getvalue() and "pairvol health" in terminal.getvalue()


def test_text_is_not_markup() -> None:
    text = "[/a] [red] :fire:"
    blocks: list[Block] = [text, Paragraph(text, text), Advice(text, text), Bar(text, 0, text), Table([text], [[text]])]
    assert "".join(draw(blocks, 120, has_colour=True)).count(text) == 9


@pytest.mark.parametrize(
    ("state", "coloured"),
    [(PairState.PAIR, "\x1b[32min sync"), (PairState.PSUS, "\x1b[32marmed"), (PairState.PSUE, "\x1b[33msuspended")],
)
def test_state_has_a_colour_except_with_no_color(state: PairState, coloured: str) -> None:
    blocks = present_status(health_of(replace(P_VOL, state=state)))
    assert coloured in "".join(draw(blocks, 80, has_colour=True))
    assert "\x1b" not in "".join(draw(blocks, 80))


@pytest.mark.usefixtures("capsys", "terminal")
def test_pipe_gets_one_plain_line_for_each_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert render([TABLE]).splitlines()[1:] == ["  ".join(map(str, TABLE.rows[0]))]


@pytest.mark.parametrize("columns", [60, 80, 120])
@pytest.mark.parametrize("activity", ["copying db", "copying " + "a-long-volume-name, " * 5])
def test_progress_keeps_its_bar_and_its_time_left(columns: int, activity: str) -> None:
    lines = draw([present_progress(Progress(activity, 500 << 30, 1000 << 30, 100 << 20))], columns)
    assert max(map(len, lines)) <= columns
    assert "━━━━━" in "".join(lines) and " ".join(lines).split()[-3:] == ["about", "85", "min"]


def test_dumb_terminal_gets_no_escape_codes(terminal: FakeTerminal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    LiveOutput(terminal).show(["one"])
    assert terminal.getvalue() == "one\n"


def test_table_fits_a_dumb_terminal(terminal: FakeTerminal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.delenv("LINES")
    monkeypatch.setattr(sys, "stdout", terminal)
    assert render([TABLE]).splitlines() == draw([TABLE], 50)


async def test_terminal_erases_progress_but_no_note(terminal: FakeTerminal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", terminal)
    view = ProgressView()
    for progress in (Progress("one"), Progress("warning", is_note=True), Progress("two")):
        view.show(progress)
    view.close()

    before, after = terminal.getvalue().split("pairvol: warning\n")
    for text, output in (("one", before), ("two", after)):
        assert text in output and output.endswith(ERASE_LINE)
        assert output.count("\n") == output.count("\x1b[1A"), "the cursor must return to its first line"
