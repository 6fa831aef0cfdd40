"""A user's value stays one short line of text in errors, log lines, output and metrics."""

import io
import logging
import tomllib

import pytest
from prometheus_client.core import GaugeMetricFamily

from storage_model.errors import NotConfirmed, UserError
from storage_model.process.service import _JournalFormatter, _OneLineFormatter
from storage_model.quoting import escape_controls, quote
from target.management.services.web.metrics import _render
from target.runtime.output.blocks import BAD, Advice, Bar, Paragraph, Styled, Table, format_plain
from target.runtime.output.streams import render
from target.runtime.output.terminal import Terminal

PATH = "ü\n\x1b[31m\udcff"
SHOWN = r"ü\n\x1b[31m\udcff"


def test_quoted_value_is_escaped_and_short():
    assert quote(PATH) == f"'{SHOWN}'"
    assert quote("a" * 80) == f"'{'a' * 80}'"
    assert quote("a" * 81) == f"'{'a' * 77}...'"
    assert len(quote("\0" * 80)) == 82


def test_error_is_escaped_once():
    assert str(UserError(PATH, fix=PATH).within("key")) == f"key: {SHOWN}; {SHOWN}"


@pytest.mark.parametrize("character", ["a", "\0"])
def test_error_with_a_huge_value_keeps_its_start_its_cause_and_its_fix(character):
    text = str(UserError(f"--file {character * (1 << 20)}: File name too long", fix="correct it"))
    assert text.startswith("--file ") and text.endswith(": File name too long; correct it") and len(text) < 2100


def test_losses_to_confirm_are_never_shortened():
    losses = "a volume is erased; " * 500
    assert NotConfirmed(losses, fix="confirm").problem == losses


@pytest.mark.parametrize(("formatter", "prefix"), [(_OneLineFormatter(), ""), (_JournalFormatter(), "<6>")])
def test_value_cannot_forge_a_log_line(formatter, prefix):
    record = logging.makeLogRecord({"msg": "file %s", "args": (PATH,), "levelno": logging.INFO})
    assert formatter.format(record) == f"{prefix}file {SHOWN}"


@pytest.mark.parametrize(
    "block",
    [
        Paragraph(PATH, Styled(PATH, BAD)),
        Advice(PATH, PATH),
        Bar(PATH, 0.5, PATH),
        Table(("PATH",), [(PATH,)], notes=[[PATH]]),
    ],
)
def test_block_is_escaped_in_a_pipe_and_on_a_terminal(block, monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "200")
    assert "".join(format_plain([block])).count(SHOWN) == 2
    assert Terminal(io.StringIO()).render([block]).count(SHOWN) == 2


def test_plain_output_keeps_only_its_newlines():
    assert render("a\n\x1b\udcff") == "a\n\\x1b\\udcff"


def test_path_that_is_not_utf_8_does_not_break_the_metrics():
    family = GaugeMetricFamily("free", "Free.", labels=["path"])
    family.add_metric(["/mnt/\udcff"], 1)
    assert rb'free{path="/mnt/\\udcff"} 1.0' in _render(family, family.samples)


def test_escaped_toml_stays_valid_and_the_spaces_of_other_scripts_stay():
    path = "a\xa0\u3000\u200c\x85\u202eb"
    shown = escape_controls(f'file = "{path}"')
    assert shown == 'file = "a\xa0\u3000\u200c\\u0085\\u202eb"'
    assert tomllib.loads(shown) == {"file": path}
