"""The documentation agrees with the code: links, file names, reference tables and quoted messages."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_sense_codes import AscAscq
from target.api.command import CommandSpec
from target.api.health_report import Kind
from target.backup.model import protocol as vault_protocol
from target.cli.arguments import build_overview
from target.management.pair_control.display import PairUnit, as_json
from tests.campaigns.model_check.invariants import CHECKED
from tests.support.architecture_rules import PACKAGES
from tests.support.generated_pages import GENERATORS, STATE_DIAGRAM, UPDATE_COMMAND, draw_state_diagram, regenerate
from tests.support.pages import DIRECTORIES, MANUAL, ROOT, Page, find_section, page, pages
from tests.system.minimal_debian import README_COMMANDS

ARCHITECTURE = page("target/README.md")
WIRE_FORMATS = page("storage_model/README.md")
MAX_COLUMNS = 120
_CODE = re.compile(r"`([^`]+)`")
_PYTHON_STATEMENT = re.compile(r"^ *((async )?def \w+\(|async (with|for) |await \w|from [\w.]+ import )", re.MULTILINE)

every_page = pytest.mark.parametrize("each", pages(), ids=lambda each: each.name)


def _linked_pages(paths: set[Path]) -> set[Path]:
    linked = {(path.parent / link.partition("#")[0]).resolve() for path in paths for link in Page(path).links}
    return {path for path in linked if path.suffix == ".md"}


@cache
def _read_product_strings() -> str:
    """Return the text that the product can print: its string constants without docstrings, and the setup script."""
    modules = (ast.parse(path.read_text()) for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    strings: list[str] = []
    for module in modules:
        nodes = list(ast.walk(module))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return "\n".join([*strings, (ROOT / "target/cli/host_setup/functions.sh").read_text()])


@every_page
def test_links_resolve(each: Page) -> None:
    for link in each.links:
        if link.startswith(("https://", "http://")):
            continue
        path, _, anchor = link.partition("#")
        target = (each.path.parent / path).resolve() if path else each.path
        assert target.exists(), f"{each.name}: {link}"
        assert not anchor or anchor in Page(target).anchors, f"{each.name}: {link}"


def test_pages_and_sections_that_the_product_names_exist() -> None:
    references = set(re.findall(r"([\w-]+\.md)\b(?:#([\w-]+))?", _read_product_strings()))
    assert ("recovery.md", "split-brain") in references
    for name, anchor in sorted(references):
        assert (MANUAL / name).exists(), f"a message names {name}"
        assert not anchor or anchor in Page(MANUAL / name).anchors, f"a message names {name}#{anchor}"


def test_help_names_the_directory_of_the_manual() -> None:
    assert f"  {MANUAL}" in build_overview().format_help().splitlines()


@every_page
def test_named_source_files_exist(each: Page) -> None:
    paths = [span for span in each.code_spans if re.fullmatch(rf"({'|'.join(DIRECTORIES)})/[\w./-]*", span)]
    assert [path for path in paths if not (ROOT / path).exists()] == []


@every_page
def test_python_examples_are_marked_so_that_they_run(each: Page) -> None:
    unmarked = [block for block in each.blocks if block.language in ("", "text")]
    assert [block.line for block in unmarked if _PYTHON_STATEMENT.search(block.text)] == []


@every_page
def test_prose_is_wrapped(each: Page) -> None:
    lines = [line for line in each.prose.splitlines() if not line.lstrip().startswith("|")]
    assert [line for line in lines if len(line) > MAX_COLUMNS] == []


@every_page
def test_sense_codes_in_the_text_exist(each: Page) -> None:
    known = {*AscAscq, *(refusal.asc_ascq for refusal in Refusal)}
    known |= {int("".join(code), 16) for code in re.findall(r"sense=\w/(\w\w)/(\w\w)", each.prose)}  # injected
    codes = re.findall(r"\b[0-9A-F]/([0-9A-F]{2})/([0-9A-F]{2})\b", each.prose)
    assert [code for code in codes if int("".join(code), 16) not in known] == []


@every_page
def test_generated_parts_are_up_to_date(each: Page) -> None:
    assert each.text == regenerate(each.text), f"run {UPDATE_COMMAND}"


def test_state_diagram_is_up_to_date() -> None:
    assert STATE_DIAGRAM.read_text() == draw_state_diagram(), f"run {UPDATE_COMMAND}"


def test_every_generator_is_used() -> None:
    used = {name for each in pages() for name in re.findall(r"^<!-- generated: (\S+) -->$", each.text, re.MULTILINE)}
    assert used == set(GENERATORS)


def test_first_commands_of_the_readme_are_the_ones_that_ci_runs() -> None:
    first = next(block for block in page("README.md").blocks if block.language in ("sh", "console"))
    assert tuple(first.text.splitlines()) == README_COMMANDS


def test_user_pages_are_one_link_from_the_index_and_all_pages_two() -> None:
    index = {ROOT / "target/docs/index.md"}
    direct = _linked_pages(index)
    assert index <= _linked_pages({ROOT / "README.md"})
    assert set((ROOT / "target/docs").glob("*.md")) <= index | direct
    assert index | direct | _linked_pages(direct) == {each.path for each in pages()}


def test_source_map_lists_every_package_with_existing_files() -> None:
    rows = ARCHITECTURE.table("package", "contents", "start with")
    listed = {ROOT / package.strip("`"): _CODE.findall(files) for package, _, files in rows}
    assert set(listed) == {path.parent for package in PACKAGES for path in (ROOT / package).rglob("*.py")}
    assert [name for package, names in listed.items() for name in names if not (package / name).exists()] == []


def test_messages_quoted_in_recovery_occur_in_the_source() -> None:
    source = _read_product_strings()
    guides = [page(f"target/docs/{name}.md") for name in ("recovery", "restoring")]
    lines = [line for guide in guides for block in guide.blocks for line in block.text.splitlines()]
    lines = [line for line in lines if not re.match(r"\w+\$ ", line)]  # a system test runs the commands
    variable_parts = r"…|the peer|: "
    fragments = {fragment.strip(" :;") for line in lines for fragment in re.split(variable_parts, line)}
    assert lines and sorted(fragment for fragment in fragments if fragment not in source) == []


def test_alerts_use_only_documented_metrics_and_existing_states() -> None:
    rules = (ROOT / "target/management/services/web/alerts.yml").read_text()
    text = find_section("List of metrics").text
    assert set(re.findall(r"pairvol_\w+", rules)) <= set(_CODE.findall(text))
    assert set(re.findall(r'state="(.*?)"', rules)) <= {state.label for state in PairState} <= set(_CODE.findall(text))


def test_alert_rules_name_existing_kinds_of_finding_including_a_false_record() -> None:
    rules = (ROOT / "target/management/services/web/alerts.yml").read_text()
    patterns = re.findall(r'pairvol_health_findings\{kind=~?"(.*?)"', rules)
    kinds = {Kind(name) for pattern in patterns for name in pattern.split("|")}
    assert Kind.WITNESS_FALSE_RECORD in kinds


def test_health_page_lists_every_kind_of_finding() -> None:
    rows = page("target/docs/health.md").table("kind", "meaning")
    assert sorted(code for kinds, _ in rows for code in _CODE.findall(kinds)) == sorted(Kind)


def test_wire_formats_list_every_service_action() -> None:
    rows = {(f"{verb:02X}h", verb.name.replace("_", " ")) for verb in PairOut}
    assert {row[:2] for row in WIRE_FORMATS.table("service action", "command", "notes")} == rows


def test_wire_formats_list_every_frame_type() -> None:
    cells = [types for _, types in WIRE_FORMATS.table("purpose", "frame types")]
    assert sorted(", ".join(cells).split(", ")) == sorted(kind.name for kind in FrameType)


def test_wire_formats_list_every_request_of_the_vault() -> None:
    listed = [name for names, _ in WIRE_FORMATS.table("name", "effect") for name in _CODE.findall(names)]
    declared = [each.name for each in vars(vault_protocol).values() if isinstance(each, CommandSpec)]
    assert sorted(listed) == sorted(declared)


def test_cci_page_lists_every_json_key_once() -> None:
    status = PairStatus(
        PairRole.SMPL, PairState.SMPL, FenceLevel.DATA, StatusFlag.NONE,
        0, 0, 0, 0, 0, 0, "", "", "", None, "", "", "",
    )  # fmt: skip
    keys = [key for cell, _ in page("target/docs/patent.md").table("key", "value") for key in _CODE.findall(cell)]
    assert sorted(keys) == sorted(as_json(PairUnit(0, status)))


def test_invariants_of_the_model_checker_are_documented() -> None:
    numbers = [number for number, _ in ARCHITECTURE.table("number", "invariant")]
    assert numbers == [f"I{number}" for number in range(1, 13)]
    assert {name for name in CHECKED if re.fullmatch(r"I\d+", name)} <= set(numbers)


def test_glossary_defines_each_term_once() -> None:
    terms = [term for cell, _ in page("target/docs/glossary.md").table("term", "meaning") for term in cell.split(", ")]
    assert len(terms) == len(set(terms))


def test_index_of_upstream_bugs_has_one_complete_row_per_script() -> None:
    rows = page("tests/upstream_bugs/README.md").table("script", "software", "behaviour", "what pairvol does")
    scripts = sorted((ROOT / "tests/upstream_bugs").glob("*.sh"))
    assert [row[0] for row in rows] == [f"[{script.stem}]({script.name})" for script in scripts]

    for script, (_, software, behaviour, response) in zip(scripts, rows, strict=True):
        versions = re.findall(r"\d+(?:\.\d+)+", software)
        assert versions and all(version in script.read_text() for version in versions), script.name
        assert behaviour and response, script.name
