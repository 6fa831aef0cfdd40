"""Generators for the parts of the documentation that are derived from the code.

A page marks such a part with ``<!-- generated: NAME -->`` and ``<!-- end -->``. ``test_pages.py`` fails if a part is
out of date; ``python -m tests.support.generated_pages`` updates all of them, and the state diagram.
"""

import argparse
import ast
import inspect
import json
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from prometheus_client.parser import text_string_to_metric_families

from pairvol.testing import ArrayPair
from scripts.benchmark.report import PAGE_PARTS, PUBLISHED, Report
from storage_model.options.broker import FORBIDDEN_KEY
from storage_model.pair import timeouts
from storage_model.pair.states import TRANSITIONS, PairVerb, Refusal
from storage_model.site_names import SiteNames
from target.api.health_report import ClusterHealth, NodeHealth, ScheduleSummary
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.cli.table import load_commands
from target.command_framework.command import Command
from target.configuration.config import list_sections
from target.configuration.schema import Key, Table, list_keys, write_value
from target.emulator.checks.rules import RFC, Rule
from target.management.commands.status_document import build_status
from target.management.services.web.metrics import render_metrics
from tests.support.limits import LIMITS
from tests.support.pages import ROOT, pages
from tests.support.state_diagram import Transition, draw_states

UPDATE_COMMAND = "python -m tests.support.generated_pages"
STATE_DIAGRAM = ROOT / "target/docs/pair-states.svg"
_GENERATED = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_VERB_LABELS = {
    PairVerb.RECOVER: "resync --good",
    PairVerb.SWAP_RECOVER: "resync --good",
    PairVerb.SWAP_RESYNC: "swap resync",
    PairVerb.RELEASE: "owner's RELEASE",
}
_TYPE_NOTES = {int: " (integer)", list: " (list)", object: " (string or list)"}
_HOST_VISIBLE_TIMEOUTS = {
    "PEER_TIMEOUT_SECONDS": "Silence after which an array closes the link",
    "FAILOVER_PEER_TIMEOUT_SECONDS": "Silence after which it closes the link if a volume has automatic failover",
    "LINK_FLAP_SECONDS": "Time that the primary waits after a link loss before it claims the tiebreak",
    "P_VOL_HEAD_START_SECONDS": "Additional time that the secondary waits, so that a live primary wins",
    "NO_HOST_DELAY_SECONDS": "Additional time that an array waits if the hosts of a group do not answer it",
    "UNREACHABLE_DELAY_SECONDS": "The same if no host at all answers it",
    "WITNESS_REQUEST_TIMEOUT_SECONDS": "Limit for one request to the witness",
    "MAX_IO_HOLD_SECONDS": "Longest time that a host command is held while a tiebreak is undecided",
    "COMMIT_TIMEOUT_SECONDS": "Limit for the RESERVE of a quorum disk; the shim's `--deadline` must be longer",
    "DISK_IO_TIMEOUT_TICKS": "Time after which a stalled read, or a write to a frozen file system, causes a failover",
    "DISK_FLUSH_TIMEOUT_TICKS": "Time after which any other stalled write or flush causes a failover",
    "STATE_SAVE_TIMEOUT_TICKS": "Time after which a stalled write to the state directory drops the link",
    "RESYNC_MAX_BACKOFF_SECONDS": "Longest delay between automatic resyncs",
    "STOP_MAX_WAIT_SECONDS": "Longest time that a planned stop waits for a resync",
}
_AUTOMATIC_TRANSITIONS = (
    ("COPY", "PAIR", "copy complete"),
    ("COPY", "PSUE", "error"),
    ("PAIR", "PSUE", "error"),
    ("PSUE", "COPY", "automatic resync"),
)


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in (columns, *rows)]
    lines.insert(1, "|---" * len(columns) + "|\n")
    return "".join(lines)


def _list_transitions() -> list[Transition]:
    """Return the commands and events that change a pair's state. Roles are omitted."""
    edges: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)
    for ((_, before), verb), result in TRANSITIONS.items():
        if not isinstance(result, Refusal) and result[1] is not before:
            edges[before.name, result[1].name][_VERB_LABELS.get(verb, verb.describe(SiteNames()))] = None
    commands = [Transition(*edge, ", ".join(labels), is_automatic=False) for edge, labels in edges.items()]
    return commands + [Transition(*each, is_automatic=True) for each in _AUTOMATIC_TRANSITIONS]


def _state_diagram() -> str:
    lines = "".join(f"{each.before} to {each.after}: {each.label}.\n" for each in _list_transitions())
    return f"![The transitions between the states of a pair.\n{lines}]({STATE_DIAGRAM.name})\n"


def _format_code(asc_ascq: int) -> str:
    return f"{asc_ascq >> 8:02X}/{asc_ascq & 0xFF:02X}"


def _pair_sense_codes() -> str:
    refusals = sorted(Refusal, key=lambda refusal: refusal.asc_ascq)
    return _table(("code", "meaning"), ((f"{r.sense_key:X}/{_format_code(r.asc_ascq)}", r.text) for r in refusals))


def _format_argument(action: argparse.Action) -> str:
    """Return one argument of a synopsis. An option appears by its first name."""
    name = str(action.metavar or "|".join(map(str, action.choices or ())) or action.dest.upper())
    forms: dict[object, str] = {0: "", "?": f"[{name}]", "*": f"[{name}...]", "+": f"{name}..."}
    text = " ".join([*action.option_strings[:1], forms.get(action.nargs, name)]).strip()
    return f"[{text}]" if action.option_strings and not action.required else text


def _synopsis(command: Command) -> str:
    parser = argparse.ArgumentParser(add_help=False)
    command.declare(parser)
    common = {"--dry-run", "--accept", "--advice", "--force", "--json", "--single", "--instance", "-a", "-d", "-g"}
    actions = [
        action
        for group in parser._action_groups
        for action in group._group_actions
        if group.title != "connection" and action.help != argparse.SUPPRESS and common.isdisjoint(action.option_strings)
    ]
    options = [_format_argument(each) for each in actions if each.option_strings and not each.required]
    others = [_format_argument(each) for each in actions if not each.option_strings or each.required]
    return " ".join([command.name, *others, *options])


def _cci_commands() -> str:
    commands = (each for each in load_commands() if each.name.startswith("cci "))
    rows = (
        (f"`{_synopsis(each)}`".replace("|", r"\|"), f"{each.help[0].upper()}{each.help[1:]}.") for each in commands
    )
    return _table(("pairvol", "effect"), rows)


def _metrics() -> str:
    """Return a table of the metrics that a running array with pairs exports."""
    with TemporaryDirectory() as directory, closing(ArrayPair(Path(directory))) as pair:
        array = pair.a.array
        array.remote.witness.endpoint_errors["http://192.0.2.9:2379"] = ""  # a family shows its labels only in a sample
        status = pair.a.thread.call(lambda: build_status(array))
        status["health"]["sites"][0] |= {
            "file_systems": [{"path": "/", "total_bytes": 1, "free_bytes": 1}],
            "certificates": [{"name": "link", "expires_at": 0}],
            "snapshots": [{"scope": "shop", "name": "nightly", "created_at": 0}],
        }
        backup = ScheduleStatus(ScheduleKind.BACKUP, "shop", 1, 0, total_bytes=1)
        status["health"]["schedules"] = [ScheduleSummary(backup, "", 0, False, "", "", "").as_json()]
        node = NodeHealth("node1", "", is_owner=True, can_take_over=True, reason="")
        status["health"]["clusters"] = [ClusterHealth("shop", "quorum", "", (node,)).as_json()]
        status["array"]["units"][0] |= {"hosts": [{"host": "node1", "io": {}}], "disk": {"reads": {"count": 1}}}
        status["other"] = {"array": status["array"]}
        text = pair.a.thread.call(lambda: b"".join(render_metrics(status, array.units))).decode()
    rows = []
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = ", ".join(f"`{label}`" for label in family.samples[0].labels if label != "le")
        rows.append((f"`{name}`", labels, family.documentation))
    return _table(("metric", "labels", "meaning"), rows)


def _format_timeout(name: str) -> str:
    value = getattr(timeouts, name)
    if name.endswith("_TICKS"):
        return f"{value * timeouts.HEARTBEAT_INTERVAL_SECONDS:g} s"
    return f"{value:g} s"


def _timeouts() -> str:
    return _table(
        ("interval", "time"), ((text, _format_timeout(name)) for name, text in _HOST_VISIBLE_TIMEOUTS.items())
    )


def _read_field_docstrings(table: type[Table]) -> dict[str, str]:
    """Return the docstring of each field of a section, as one line, by attribute."""
    docstrings = {}
    for each in (each for each in table.__mro__ if issubclass(each, Table)):
        (definition,) = ast.parse(inspect.getsource(each)).body
        assert isinstance(definition, ast.ClassDef)
        for field, docstring in pairwise(definition.body):
            if isinstance(field, ast.AnnAssign) and isinstance(docstring, ast.Expr):
                docstrings[ast.unparse(field.target)] = " ".join(ast.literal_eval(docstring.value).split())
    return docstrings


def _format_default(key: Key) -> str:
    if key.is_required:
        return "required"
    return "none" if key.default in (None, "", ()) else f"`{json.dumps(write_value(key, key.default))}`"


def _configuration_keys(table: type[Table]) -> str:
    docstrings = _read_field_docstrings(table)
    rows = []
    for name, key in list_keys(table).items():
        if name != FORBIDDEN_KEY:
            meaning, _, default = docstrings[key.attribute].removesuffix(".").partition(". Default: ")
            rows.append((f"`{name}`{_TYPE_NOTES.get(key.kind, '')}", default or _format_default(key), f"{meaning}."))
    return _table(("key", "default", "meaning"), rows)


def _initiator_rules() -> str:
    rows = [
        (f"`{rule}`", f"{rule.level}, {rule.standard} {rule.section}".replace(f"{RFC} ", ""), rule.summary)
        for rule in Rule
    ]
    return _table(("rule", "level and section", "requirement"), rows)


def _limits(subject: str) -> str:
    return _table(("quantity", "limit"), LIMITS[subject].items())


def _prometheus_configuration() -> str:
    return f"```yaml\n{(ROOT / 'scripts/examples/prometheus.yml').read_text()}```\n"


def _benchmark_results(part: str) -> str:
    return PAGE_PARTS[part](Report.load(PUBLISHED))


GENERATORS: dict[str, Callable[[], str]] = {
    "state-diagram": _state_diagram,
    "pair-sense-codes": _pair_sense_codes,
    "cci-commands": _cci_commands,
    "metrics": _metrics,
    "initiator-rules": _initiator_rules,
    "timeouts": _timeouts,
    "prometheus-configuration": _prometheus_configuration,
    **{f"limits-{subject}": partial(_limits, subject) for subject in LIMITS},
    **{
        f"keys-{name}": partial(_configuration_keys, key.section)
        for name, key in list_sections().items()
        if name != "discovery"
    },  # its keys are among those of [[access]]
    **{name: partial(_benchmark_results, name) for name in PAGE_PARTS},
}


def draw_state_diagram() -> str:
    """Return the up-to-date contents of ``STATE_DIAGRAM``."""
    return draw_states(_list_transitions())


def regenerate(text: str) -> str:
    """Return the text of a page with its generated parts up to date."""
    return _GENERATED.sub(lambda part: f"{part[1]}\n{GENERATORS[part[2]]()}\n{part[3]}", text)


if __name__ == "__main__":
    logging.disable()  # the arrays that export the metrics log their shutdown
    STATE_DIAGRAM.write_text(draw_state_diagram())
    for each in pages():
        if (updated := regenerate(each.text)) != each.text:
            each.path.write_text(updated)
            print(f"updated {each.name}")
