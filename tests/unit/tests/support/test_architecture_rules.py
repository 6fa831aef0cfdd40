"""Tests of the architecture rules themselves: each rejects a small violating source and accepts similar valid ones."""

from textwrap import dedent

import pytest

from tests.support import architecture_rules as rules
from tests.support.architecture_rules import Kind, Rule, SourceFile
from tests.support.blocking_calls import find_unguarded_calls

PURE = '"""A subject."""\n'
COROUTINE = '"""A subject. [C]"""\n'
IO = '"""A subject. [IO]"""\n'


def messages(rule: Rule, path: str, text: str) -> list[str]:
    return [str(violation) for violation in rule(SourceFile(path, dedent(text)))]


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (PURE, Kind.PURE),
        (COROUTINE, Kind.COROUTINE),
        (IO, Kind.IO),
        ('"""A subject. [IO]\n\nMore words.\n"""\n', Kind.IO),
        ('"""A subject.\n\nMore words. [IO]\n"""\n', Kind.PURE),
        ('"""A subject[IO]"""\n', Kind.PURE),
        ("", Kind.PURE),
    ],
)
def test_file_kind_is_the_tag_that_ends_the_first_docstring_line(text: str, kind: Kind) -> None:
    assert SourceFile("target/a.py", text).kind is kind


def test_relative_imports_are_resolved() -> None:
    nested = SourceFile("target/scsi/a.py", "from ..iscsi import portal\nfrom . import task\n")
    assert [imported.candidates[-1] for imported in nested.imports] == ["target.iscsi.portal", "target.scsi.task"]
    package = SourceFile("target/scsi/__init__.py", "from . import task\nfrom .. import array\n")
    assert [imported.candidates[-1] for imported in package.imports] == ["target.scsi.task", "target.array"]


@pytest.mark.parametrize("statement", ["import aiomqtt", "from pyscsi.pyscsi import scsi", "import yaml"])
def test_third_party_import_in_storage_model_is_reported(statement: str) -> None:
    (message,) = messages(rules.storage_model_is_self_contained, "storage_model/a.py", PURE + statement)
    assert "imports only the standard library, construct, crc32c" in message


def test_allowed_imports_in_storage_model_pass() -> None:
    text = PURE + "import struct, construct, crc32c\nfrom storage_model.standards import pair_cdb\n"
    assert messages(rules.storage_model_is_self_contained, "storage_model/a.py", text) == []
    assert messages(rules.storage_model_is_self_contained, "target/a.py", PURE + "import aiomqtt") == []


@pytest.mark.parametrize(
    ("path", "head"),
    [
        ("storage_model/a.py", COROUTINE),
        ("storage_model/a.py", IO),
        ("storage_model/processes.py", IO),
    ],
)
def test_storage_model_io_file_outside_the_process_package_is_reported(path: str, head: str) -> None:
    (message,) = messages(rules.storage_model_is_self_contained, path, head)
    assert "storage_model.process" in message


def test_process_package_may_import_os_and_aiomqtt_but_not_pyscsi() -> None:
    assert (
        messages(rules.storage_model_is_self_contained, "storage_model/process/a.py", IO + "import os, aiomqtt") == []
    )
    assert len(messages(rules.storage_model_is_self_contained, "storage_model/process/a.py", IO + "import pyscsi")) == 1


@pytest.mark.parametrize(
    "statement",
    [
        "from storage_model.process.tcp import listen",
        "from storage_model.process import accepting",
        "from storage_model import process",
        "if TYPE_CHECKING:\n    import storage_model.process.tcp",
    ],
)
def test_only_io_files_may_import_the_process_package(statement: str) -> None:
    for path, head in (("storage_model/a.py", PURE), ("target/a.py", PURE), ("initiator_shim/a.py", COROUTINE)):
        assert len(messages(rules.only_io_imports_process, path, head + statement)) == 1
    for path in ("storage_model/process/b.py", "target/a.py", "initiator_shim/a.py"):
        assert messages(rules.only_io_imports_process, path, IO + statement) == []


@pytest.mark.parametrize(
    ("statement", "remedy"),
    [
        ("import time", "`now`"),
        ("from datetime import date", "`now`"),
        ("import random", "injected callable"),
        ("from os import urandom", "[IO] file"),
        ("import socket", "[IO] file"),
        ("import threading", "[IO] file"),
        ("import sqlite3", "[IO] file"),
        ("import io", "[IO] file"),
        ("import asyncio", "waiting belongs in a [C] or [IO] file"),
        ("from pathlib import Path", "PurePath"),
        ("import logging", "let the caller log it"),
        ("import aiomqtt", "[IO] file"),
        ("from pyscsi.pyscsi.scsi_device import SCSIDevice", "[IO] file"),
        ("from pyscsi.pyscsi import scsi_device", "[IO] file"),
        ("def f():\n    import socket", "[IO] file"),
    ],
)
def test_impure_import_in_a_pure_file_is_reported_with_a_remedy(statement: str, remedy: str) -> None:
    (message,) = messages(rules.imports_fit_the_kind, "target/a.py", PURE + statement)
    assert remedy in message


@pytest.mark.parametrize(
    "statement",
    [
        "import struct",
        "from collections.abc import Callable",
        "from urllib.parse import urlsplit",
        "from urllib import parse",
        "from pathlib import PurePath",
        "import construct as c",
        "from pyscsi.pyscsi.scsi_command import SCSICommand",
        "from target.scsi import task",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import socket",
    ],
)
def test_pure_import_passes(statement: str) -> None:
    assert messages(rules.imports_fit_the_kind, "target/a.py", PURE + statement) == []


@pytest.mark.parametrize(
    "statement",
    ["import time", "import socket", "from asyncio import sleep", "import asyncio.subprocess", "import aiomqtt"],
)
def test_io_import_in_a_coroutine_file_is_reported(statement: str) -> None:
    (message,) = messages(rules.imports_fit_the_kind, "target/a.py", COROUTINE + statement)
    assert "a [C] file must not import" in message


def test_coroutine_file_may_import_asyncio_and_logging() -> None:
    text = COROUTINE + "import asyncio\nfrom asyncio import Event\nimport logging\n"
    assert messages(rules.imports_fit_the_kind, "target/a.py", text) == []


def test_io_file_may_import_io_modules() -> None:
    assert messages(rules.imports_fit_the_kind, "target/a.py", IO + "import socket, time, asyncio, aiomqtt\n") == []


@pytest.mark.parametrize(
    "expression",
    [
        "await asyncio.sleep(1)",
        "await asyncio.wait_for(x, 1)",
        "asyncio.get_running_loop().time()",
        "await asyncio.open_connection('h', 1)",
        "await asyncio.to_thread(f)",
        "asyncio.timeout(1)",
    ],
)
def test_asyncio_clock_or_io_in_a_coroutine_file_is_reported(expression: str) -> None:
    text = COROUTINE + f"import asyncio\nasync def f(x):\n    {expression}\n"
    (message,) = messages(rules.asyncio_is_for_waiting_only, "target/a.py", text)
    assert "a [C] file must not use asyncio." in message


def test_aliased_asyncio_import_is_reported() -> None:
    text = COROUTINE + "import asyncio as aio\n"
    (message,) = messages(rules.asyncio_is_for_waiting_only, "target/a.py", text)
    assert "under its own name" in message


def test_asyncio_synchronization_passes() -> None:
    body = (
        "import asyncio\nasync def f(x):\n    await asyncio.gather(x)\n    asyncio.Lock()\n    await asyncio.sleep(0)\n"
    )
    assert messages(rules.asyncio_is_for_waiting_only, "target/a.py", COROUTINE + body) == []
    assert messages(rules.asyncio_is_for_waiting_only, "target/a.py", IO + "import asyncio\nasyncio.sleep(1)\n") == []


@pytest.mark.parametrize(
    "statement",
    ["from target.iscsi.portal import IscsiPortal", "from target.iscsi import portal", "import target.iscsi.portal"],
)
@pytest.mark.parametrize("head", [PURE, COROUTINE])
def test_import_of_an_io_file_from_a_non_io_file_is_reported(head: str, statement: str) -> None:
    kinds = {"target.iscsi.portal": Kind.IO, "target.scsi.unit.task": Kind.PURE}
    source = SourceFile("target/a.py", head + statement)
    (violation,) = rules.only_io_imports_io(source, kinds)
    assert "declare a Protocol here" in violation.message


def test_io_files_and_annotations_may_import_io() -> None:
    kinds = {"target.iscsi.portal": Kind.IO, "target.scsi.unit.task": Kind.PURE}
    statement = "from target.iscsi import portal\n"
    assert not list(rules.only_io_imports_io(SourceFile("target/a.py", IO + statement), kinds))
    for_types = PURE + "if TYPE_CHECKING:\n    " + statement
    assert not list(rules.only_io_imports_io(SourceFile("target/a.py", for_types), kinds))
    assert not list(rules.only_io_imports_io(SourceFile("target/a.py", PURE + "from target.scsi import task"), kinds))


PROTOCOL = '''
class Port(Protocol):
    async def read(self) -> bytes:
        """Bytes."""
        ...
'''


def test_coroutine_in_a_pure_file_is_reported() -> None:
    (message,) = messages(rules.no_coroutines_in_pure_files, "target/a.py", PURE + "async def f(): ...\n")
    assert "`async def` in a pure file (f)" in message
    method = PURE + "class Port:\n    async def read(self): ...\n"
    assert len(messages(rules.no_coroutines_in_pure_files, "target/a.py", method)) == 1


def test_protocol_in_a_pure_file_may_declare_but_not_implement_coroutines() -> None:
    for protocol in (PROTOCOL, PROTOCOL.replace("Protocol", "typing.Protocol"), PROTOCOL.replace("ocol)", "ocol[T])")):
        assert messages(rules.no_coroutines_in_pure_files, "target/a.py", PURE + protocol) == []
    with_code = PURE + PROTOCOL.replace("...", "return await self.more()")
    assert len(messages(rules.no_coroutines_in_pure_files, "target/a.py", with_code)) == 1


def test_coroutine_and_io_files_may_define_coroutines() -> None:
    for head in (COROUTINE, IO):
        assert messages(rules.no_coroutines_in_pure_files, "target/a.py", head + "async def f(): ...\n") == []


@pytest.mark.parametrize("call", ["open('a')", "print(1)", "input()", "eval('1')"])
def test_io_builtin_outside_an_io_file_is_reported(call: str) -> None:
    for head in (PURE, COROUTINE):
        (message,) = messages(rules.no_io_builtins, "target/a.py", head + call)
        assert f"{call.partition('(')[0]}() in a" in message
    assert messages(rules.no_io_builtins, "target/a.py", IO + call) == []
    assert messages(rules.no_io_builtins, "target/a.py", PURE + "volume.open('a')") == []


def test_pure_file_may_use_datetime_but_not_datetime_now() -> None:
    head = PURE + "from datetime import datetime\n"
    (message,) = messages(rules.no_io_builtins, "target/a.py", head + "datetime.now()")
    assert "`now`" in message
    for rule in (rules.no_io_builtins, rules.imports_fit_the_kind):
        assert messages(rule, "target/a.py", head + "datetime.fromtimestamp(0)") == []


def test_json_parser_outside_the_formats_module_is_reported() -> None:
    assert len(messages(rules.json_is_parsed_in_one_place, "target/a.py", PURE + "json.loads(json.dumps(1))")) == 1
    assert messages(rules.json_is_parsed_in_one_place, "storage_model/formats.py", PURE + "json.loads('1')") == []


def test_missing_module_docstring_is_reported() -> None:
    assert len(messages(rules.has_module_docstring, "target/a.py", "x = 1\n")) == 1
    assert messages(rules.has_module_docstring, "target/a.py", PURE) == []
    assert messages(rules.has_module_docstring, "target/__init__.py", "\n") == []


@pytest.mark.parametrize("docstring", ["[IO] A file.", "A file. [io]", "A file [C].", "A file.\n\nWords. [IO]", "A[C]"])
def test_misplaced_kind_tag_is_reported(docstring: str) -> None:
    assert len(messages(rules.kind_is_spelled_right, "target/a.py", f'"""{docstring}"""\n')) == 1


@pytest.mark.parametrize("docstring", ["A file. [IO]", "A file.", "Awaits what [C] files await, and more."])
def test_correctly_placed_kind_tag_passes(docstring: str) -> None:
    assert messages(rules.kind_is_spelled_right, "target/a.py", f'"""{docstring}"""\n') == []


def test_overlong_function_is_reported() -> None:
    function = "def f():\n" + "    x = 1\n" * 69
    assert messages(rules.functions_fit_one_screen, "target/a.py", function) == []
    (too_long,) = messages(rules.functions_fit_one_screen, "target/a.py", "async " + function + "    x = 2\n")
    assert "f has 71 lines, the limit is 70" in too_long


def test_blank_lines_and_comments_do_not_lengthen_a_function() -> None:
    function = "def f():\n" + "\n    # The reason.\n    x = 1\n" * 69
    assert messages(rules.functions_fit_one_screen, "target/a.py", function) == []


@pytest.mark.parametrize("name", ["utils", "common", "net_utils", "helpers", "misc"])
def test_vague_file_name_is_reported(name: str) -> None:
    assert len(messages(rules.no_generic_names, f"target/{name}.py", "")) == 1


def test_vague_class_name_is_reported() -> None:
    assert len(messages(rules.no_generic_names, "target/a.py", "class PairManager: ...")) == 1
    assert messages(rules.no_generic_names, "target/task_manager.py", "class Pair: ...") == []


@pytest.mark.parametrize("call", ["time.sleep(0.1)", "asyncio.sleep(2)", "sleep(1)"])
def test_constant_sleep_in_a_test_is_reported(call: str) -> None:
    (message,) = messages(rules.no_constant_sleep, "tests/a.py", call)
    assert f"{call} in a test" in message


@pytest.mark.parametrize("call", ["asyncio.sleep(0)", "sleep(interval)", "clock.advance(1)"])
def test_zero_or_variable_sleep_in_a_test_passes(call: str) -> None:
    assert messages(rules.no_constant_sleep, "tests/a.py", call) == []


@pytest.mark.parametrize("root", ["tests/unit", "tests/integration"])
def test_file_of_tests_without_a_source_folder_is_reported(root: str) -> None:
    sources = ["target/a/b/c.py", "scripts/d.py"]
    valid = [
        f"{root}/a/b/test_c.py",
        f"{root}/scripts/test_d.py",
        f"{root}/conftest.py",
        "tests/campaigns/fuzz/test_c.py",
    ]
    misplaced = [f"{root}/b/test_c.py", f"{root}/test_c.py"]
    violations = rules.folders_mirror_the_source([*sources, *valid, *misplaced])
    assert [violation.path for violation in violations] == misplaced


def test_unexpected_top_level_entry_is_reported() -> None:
    kept = ["README.md", "target/a.py", "tests/b.py", ".ci/run", ".gitignore"]
    assert not list(rules.top_level_is_fixed(kept))
    (violation,) = rules.top_level_is_fixed([*kept, "docs/a.md", "docs/b.md"])
    assert violation.path == "docs"


@pytest.mark.parametrize(
    ("path", "statement", "is_allowed"),
    [
        ("scripts/benchmark/servers.py", "from tests.support.shims import shim", True),
        ("scripts/benchmark/servers.py", "from tests.campaigns.simulation.sites import SimulatedSites", False),
        ("tests/unit/test_a.py", "from tests.unit.test_b import helper", False),
        ("tests/unit/test_a.py", "from tests.unit import test_b", False),
        ("tests/unit/test_a.py", "from target.testing.harness.arrays import Array", True),
    ],
)
def test_shared_code_is_imported_only_from_support_and_harness(path: str, statement: str, is_allowed: bool) -> None:
    assert (not list(rules.no_imports_of_tests(SourceFile(path, statement)))) is is_allowed


@pytest.mark.parametrize(
    ("path", "statement", "is_allowed"),
    [
        ("tests/conformance/scsi/test_a.py", "from pairvol.testing import Device", False),
        ("tests/conformance/scsi/test_a.py", "from initiator_shim import device", False),
        ("tests/conformance/scsi/bench.py", "import initiator_shim.disk_commands", False),
        ("tests/conformance/iscsi/test_a.py", "from initiator_shim.named_commands import build_command", False),
        ("tests/conformance/scsi/test_a.py", "from target.testing.harness.waiting import wait_until", True),
        ("tests/examples/test_a.py", "from pairvol.testing import Device", True),
    ],
)
def test_only_conformance_tests_may_not_import_the_kit(path: str, statement: str, is_allowed: bool) -> None:
    assert (not list(rules.conformance_tests_do_not_use_the_kit(SourceFile(path, statement)))) is is_allowed


@pytest.mark.parametrize(
    ("code", "is_allowed"),
    [
        ("async def f(path): return path.is_file()", False),
        ("def g(path): return h(path)\ndef h(path): return os.stat(path)\nasync def f(path): g(path)", False),
        ("async def f(path): await asyncio.to_thread(partial(os.path.lexists, path))", False),
        ("from target.volumes.device import is_device\nasync def f(path): is_device(path)", False),
        ("class A:\n    def size(self): return self.path.stat()", False),
        ("class A:\n    def size(self):\n        'Blocks.'\nasync def f(a): a.size()", False),
        ("class A:\n    def size(self):\n        'Blocks.'\n        return self.path.stat()", True),
        ("async def f(path): await access_store(path, lambda: path.stat().st_size)", True),
    ],
)
def test_management_reaches_the_file_system_only_through_access_store(code: str, is_allowed: bool) -> None:
    library = SourceFile("target/volumes/device.py", "def is_device(path): return path.stat()")
    violations = list(find_unguarded_calls([SourceFile("target/management/a.py", code), library]))
    assert len(violations) == (0 if is_allowed else 1)


@pytest.mark.parametrize(
    ("arguments", "count"),
    [('f"{path}: {error.strerror}"', 1), ('"it is full", fix="free some space"', 0), ('"--lun must be 0 to 9"', 0)],
)
def test_user_error_without_a_fix_is_reported(arguments: str, count: int) -> None:
    assert len(messages(rules.errors_have_a_fix, "target/a.py", f"raise UserError({arguments})")) == count


@pytest.mark.parametrize(
    ("class_docstring", "name", "docstring", "statement", "count"),
    [
        ("A store.", "load", "Load it.", "if a: raise UserError(a)", 1),
        ("A store.", "load", "Load it.", "raise explain(a)", 1),
        ("A store.", "load", "Load it. Raises UserError.", "raise explain(a)", 0),
        ("A store. Methods raise UserError.", "load", "Load it.", "raise UserError(a)", 0),
        ("A store.", "_load", "Load it.", "raise UserError(a)", 0),
        ("A store.", "load", "Load it.", "raise NotImplementedError", 0),
        ("A store.", "load", "Load it.", "def later(): raise UserError(a)", 0),
    ],
)
def test_public_docstring_without_its_error_is_reported(
    class_docstring: str, name: str, docstring: str, statement: str, count: int
) -> None:
    text = f"class Store:\n {class_docstring!r}\n def {name}(a):\n  {docstring!r}\n  {statement}"
    assert len(messages(rules.docstrings_name_errors, "target/a.py", text)) == count


@pytest.mark.parametrize(
    ("path", "text", "is_collected"),
    [
        ("tests/system/test_long.py", "async def test_fault(): ...", True),
        ("tests/system/test_long.py", "class TestCluster:\n def test_fault(self): ...", True),
        ("tests/system/long.py", "async def test_fault(): ...", False),
        ("tests/system/long.py", "class TestCluster:\n def test_fault(self): ...", False),
        ("tests/system/test_long.py", "class Cluster:\n def test_fault(self): ...", False),
        ("scripts/test_long.py", "def test_fault(): ...", False),
    ],
)
def test_test_that_pytest_does_not_collect_is_rejected(path: str, text: str, is_collected: bool) -> None:
    assert len(messages(rules.every_test_is_collected, path, text)) == (0 if is_collected else 1)


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ('f"first run pairvol host add {name}"', 1),
        ('"multipath -a {wwid}".format(wwid=wwid)', 1),
        ('log.warning("run pairvol host reattach %s", host)', 1),
        ("shlex.quote(path)", 1),
        ('format_command(f"{program} {{}}", path)', 1),
        ('format_command("multipath -a {}", wwid)', 0),
        ('f"run pairvol serve at {site}"', 0),
        ('f"see pairvol health. Then start {site}"', 0),
    ],
)
def test_command_with_an_unquoted_value_is_reported(code: str, count: int) -> None:
    assert len(messages(rules.commands_are_quoted, "target/a.py", code)) == count
