"""The architecture rules for single files, as functions from source text to violations.

``tests/test_architecture.py`` applies them to this repository, and
``tests/unit/tests/support/test_architecture_rules.py`` shows that each can fail. Each violation message includes the
fix. The rules for imports between packages and folders are the contracts in ``pyproject.toml``.

A file in the three packages declares its kind at the end of the first line of its module docstring: ``[IO]``, ``[C]``
for coroutines, or no tag for pure.
"""

import ast
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from pathlib import PurePosixPath

PACKAGES = ("storage_model", "target", "initiator_shim")
FIXTURES = ("target/testing/",)
MAX_FUNCTION_LINES = 70
LONG_FILE_LINES = 1000

# An allowlist. A module that is not listed does I/O, reads a clock, generates random numbers, keeps hidden state,
# or has not been reviewed.
PURE_STDLIB = frozenset(
    """__future__ abc array ast base64 binascii bisect builtins collections contextlib copy csv dataclasses decimal
    difflib enum errno fractions functools graphlib hashlib heapq hmac ipaddress itertools json keyword math numbers
    operator re shlex statistics string struct textwrap tomllib types typing unicodedata urllib.parse weakref
    zlib""".split()
)
# Pure names from modules that are otherwise impure.
PURE_NAMES = frozenset(
    {
        ("datetime", "datetime"),  # for formatting given times; no_io_builtins rejects datetime.now
        ("datetime", "UTC"),
        ("fnmatch", "fnmatchcase"),
        ("io", "BytesIO"),
        ("io", "StringIO"),
        ("mmap", "PAGESIZE"),  # a constant
        ("pathlib", "PurePath"),
        ("pathlib", "PurePosixPath"),
        ("uuid", "UUID"),
    }
)
COROUTINE_STDLIB = PURE_STDLIB | {"logging"}
# Synchronization only. sleep, timeout, wait_for and the loop read the clock, and a [C] file must await only
# injected interfaces so that a simulator can drive it.
COROUTINE_ASYNCIO = frozenset(
    """ALL_COMPLETED Barrier BoundedSemaphore CancelledError Condition Event FIRST_COMPLETED FIRST_EXCEPTION Future
    InvalidStateError Lock LifoQueue PriorityQueue Queue QueueEmpty QueueFull QueueShutDown Semaphore Task TaskGroup
    create_task current_task ensure_future gather wait""".split()
)
PURE_THIRD_PARTY = frozenset({"construct", "crc32c", "msgspec", "pyscsi", "webencodings"})
IMPURE_THIRD_PARTY = ("pyscsi.pyiscsi", "pyscsi.pyscsi.scsi_device")
STORAGE_MODEL_THIRD_PARTY = frozenset({"construct", "crc32c", "msgspec", "webencodings"})
PROCESS_PACKAGE = "storage_model.process"
"""Process infrastructure shared by all programs, and the only package in storage_model that does I/O."""
PROCESS_THIRD_PARTY = frozenset({"aiohappyeyeballs", "aiomqtt"})
IMPURE_BUILTINS = frozenset({"open", "print", "input", "breakpoint", "exec", "eval", "__import__"})

TOP_LEVEL = frozenset({"pyproject.toml", "README.md", "LICENSE", "CHANGELOG.md", "scripts", "tests", *PACKAGES})


class Kind(Enum):
    """The kind of a source file, which limits what it may do. Only an [IO] file may import an [IO] file."""

    PURE = "pure"
    COROUTINE = "[C]"
    IO = "[IO]"


@dataclass(frozen=True, slots=True)
class Violation:
    path: str
    line: int
    message: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.message}"


@dataclass(frozen=True, slots=True)
class Import:
    """One imported name: ``import a.b`` is module ``a.b``, ``from a import b`` is module ``a`` and name ``b``."""

    module: str
    name: str | None
    line: int
    type_checking: bool

    @property
    def top(self) -> str:
        return self.module.partition(".")[0]

    @property
    def candidates(self) -> tuple[str, ...]:
        """The modules that the import may load: ``from a import b`` may mean ``a.b``."""
        return (self.module,) if self.name is None else (self.module, f"{self.module}.{self.name}")


@dataclass(frozen=True)
class SourceFile:
    """One Python file. ``path`` is relative to the repository and uses forward slashes."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text, self.path)

    @cached_property
    def nodes(self) -> tuple[ast.AST, ...]:
        """All nodes of the syntax tree, breadth first."""
        return tuple(ast.walk(self.tree))

    @cached_property
    def statements(self) -> tuple[ast.AST, ...]:
        """The nodes outside expressions, which are a small part of the tree, breadth first."""
        found: list[ast.AST] = [*self.tree.body]
        for node in found:
            for field in ("body", "handlers", "cases", "orelse", "finalbody"):
                found += getattr(node, field, ())
        return tuple(found)

    @property
    def package(self) -> str:
        return self.path.partition("/")[0]

    @property
    def module(self) -> str:
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")

    @cached_property
    def kind(self) -> Kind:
        docstring = ast.get_docstring(self.tree) or ""
        first_line = docstring.partition("\n")[0].rstrip()
        return next((kind for kind in (Kind.IO, Kind.COROUTINE) if first_line.endswith(" " + kind.value)), Kind.PURE)

    @cached_property
    def imports(self) -> tuple[Import, ...]:
        return tuple(_imports(self))

    def violation(self, node: ast.AST | int, message: str) -> Violation:
        line = node if isinstance(node, int) else getattr(node, "lineno", 1)
        return Violation(self.path, line, message)


def _imports(source: SourceFile) -> Iterator[Import]:
    guarded = {id(node) for node in _nodes_for_type_checkers(source)}
    for node in source.statements:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(alias.name, None, node.lineno, id(node) in guarded)
        elif isinstance(node, ast.ImportFrom):
            module = node.module or ""
            if node.level:
                parts = source.module.split(".")
                depth = node.level - (1 if source.path.endswith("/__init__.py") else 0)
                module = ".".join(filter(None, [*parts[: len(parts) - depth], module]))
            for alias in node.names:
                yield Import(module, alias.name, node.lineno, id(node) in guarded)


def _nodes_for_type_checkers(source: SourceFile) -> Iterator[ast.AST]:
    for node in source.statements:
        if isinstance(node, ast.If) and _dotted_name(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING"):
            for statement in node.body:
                yield from ast.walk(statement)


def _dotted_name(node: ast.AST) -> str:
    """Return a name such as ``a.b.c``, in which any other expression is ``?``. Much faster than ``ast.unparse``."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else "?"


# Imports of single files


def no_imports_of_tests(source: SourceFile) -> Iterator[Violation]:
    """Check that scripts import only ``tests.support`` of the tests, and that no file imports a test module."""
    for imported in source.imports:
        is_shared = _is_within(imported.candidates[-1], "tests.support")
        if source.package == "scripts" and imported.top == "tests" and not is_shared:
            problem = "scripts must import only tests.support"
        elif imported.top == "tests" and re.search(r"\.(test_|conftest)", imported.candidates[-1]):
            problem = "a test module must not be imported"
        else:
            continue
        yield source.violation(imported.line, f"{problem} ({imported.module}). Move shared code to tests/support.")


_COMMAND_KIT = (
    "pairvol",
    *(f"initiator_shim.{name}" for name in ("device", "disk_commands", "disk_replies", "named_commands")),
    "initiator_shim.pyscsi_commands",
)
"""The modules with which users build commands and decode replies."""


def conformance_tests_do_not_use_the_kit(source: SourceFile) -> Iterator[Violation]:
    """Check that no conformance test imports ``_COMMAND_KIT``, which shares its layouts with the array."""
    for imported in source.imports if source.path.startswith("tests/conformance/") else ():
        if any(_is_within(name, module) for name in imported.candidates for module in _COMMAND_KIT):
            yield source.violation(
                imported.line,
                f"a conformance test must not import {imported.candidates[-1]}, because a wrong layout would be wrong "
                "on both sides. Write the bytes from the standard, and send them with tests.conformance.scsi.bench.",
            )


def storage_model_is_self_contained(source: SourceFile) -> Iterator[Violation]:
    """Check that ``storage_model`` is pure and uses only the standard library, construct, crc32c and msgspec.

    Its package ``process`` may do I/O, and its only third-party libraries are aiohappyeyeballs and aiomqtt.
    """
    if source.package != "storage_model":
        return
    in_process = _is_within(source.module, PROCESS_PACKAGE)
    if not in_process and source.kind is not Kind.PURE:
        yield source.violation(
            1, f"storage_model must be pure: move this {source.kind.value} file to {PROCESS_PACKAGE}."
        )
    third_party = PROCESS_THIRD_PARTY if in_process else STORAGE_MODEL_THIRD_PARTY
    for imported in source.imports:
        if imported.top not in sys.stdlib_module_names | third_party | set(PACKAGES):
            names = ", ".join(sorted(third_party))
            yield source.violation(
                imported.line,
                f"{PROCESS_PACKAGE if in_process else 'storage_model'} imports only the standard library, {names}; "
                f"not {imported.module}.",
            )


def only_io_imports_process(source: SourceFile) -> Iterator[Violation]:
    """Check that only [IO] files import ``storage_model.process``, even for annotations."""
    if source.kind is Kind.IO:
        return
    for imported in source.imports:
        if any(_is_within(name, PROCESS_PACKAGE) for name in imported.candidates):
            yield source.violation(
                imported.line,
                f"a {source.kind.value} file must not import from {PROCESS_PACKAGE}: only [IO] files may.",
            )


def _is_within(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")


# Restrictions on pure and [C] files


def imports_fit_the_kind(source: SourceFile) -> Iterator[Violation]:
    """Check that a pure or [C] file imports no module that does I/O, reads a clock or generates random numbers."""
    if source.kind is Kind.IO:
        return
    for imported in source.imports:
        if imported.type_checking or imported.top in PACKAGES or _is_harmless(imported, source.kind):
            continue
        imported_name = imported.module if imported.name is None else f"{imported.module}.{imported.name}"
        yield source.violation(
            imported.line,
            f"a {source.kind.value} file must not import {imported_name}: {_remedy(imported, source.kind)}",
        )


def _is_harmless(imported: Import, kind: Kind) -> bool:
    if imported.top == "asyncio" and kind is Kind.COROUTINE:
        return imported.module == "asyncio" and (imported.name is None or imported.name in COROUTINE_ASYNCIO)
    if any(name == bad or name.startswith(bad + ".") for name in imported.candidates for bad in IMPURE_THIRD_PARTY):
        return False
    if imported.top in PURE_THIRD_PARTY or (imported.module, imported.name) in PURE_NAMES:
        return True
    allowed = COROUTINE_STDLIB if kind is Kind.COROUTINE else PURE_STDLIB
    return imported.module in allowed or imported.top in allowed or bool(allowed & set(imported.candidates))


def _remedy(imported: Import, kind: Kind) -> str:
    match imported.top:
        case "time" | "datetime":
            return "pass the time as an argument `now` (seconds, float, monotonic)."
        case "random" | "secrets" | "uuid":
            return "take random bytes from an argument or an injected callable."
        case "asyncio" if kind is Kind.PURE:
            return "return events and deadlines as data; waiting belongs in a [C] or [IO] file."
        case "asyncio":
            return f"[C] files await injected interfaces, and may use {', '.join(sorted(COROUTINE_ASYNCIO))}."
        case "pathlib":
            return "represent a path as str or pathlib.PurePath, and open it in an [IO] file."
        case "logging":
            return "return an event, and let the caller log it."
    return (
        "move that part to an [IO] file and inject it through a Protocol; if this file is the thin I/O shell, end the "
        "first line of its docstring with [IO]; if the module is pure, add it to PURE_STDLIB in "
        "tests/support/architecture_rules.py."
    )


def asyncio_is_for_waiting_only(source: SourceFile) -> Iterator[Violation]:
    """Check that a [C] file uses only asyncio's task and synchronization primitives, and ``sleep(0)``."""
    if source.kind is not Kind.COROUTINE:
        return
    for node in source.nodes:
        if isinstance(node, ast.alias) and node.name == "asyncio" and node.asname:
            yield source.violation(node, "import asyncio under its own name, so that its uses can be checked.")
    yielding = {
        id(node.func)
        for node in source.nodes
        if isinstance(node, ast.Call)
        and _dotted_name(node.func) == "asyncio.sleep"
        and ast.unparse(node) == "asyncio.sleep(0)"
    }
    for node in source.nodes:
        if not (isinstance(node, ast.Attribute) and _dotted_name(node.value) == "asyncio"):
            continue
        if node.attr not in COROUTINE_ASYNCIO and id(node) not in yielding:
            instead = {
                "get_running_loop": "create futures with asyncio.Future(), and inject clocks and timers",
                "sleep": "inject a clock, or let the [IO] shell call back at a deadline",
                "timeout": "inject a clock, or let the [IO] shell cancel at a deadline",
                "wait_for": "inject a clock, or let the [IO] shell cancel at a deadline",
            }.get(node.attr, "put it behind an injected interface that an [IO] file implements")
            yield source.violation(node, f"a [C] file must not use asyncio.{node.attr}: {instead}.")


def only_io_imports_io(source: SourceFile, kinds: Mapping[str, Kind]) -> Iterator[Violation]:
    """Check that a pure or [C] file imports no [IO] file. ``kinds`` maps dotted module names to kinds."""
    if source.kind is Kind.IO:
        return
    for imported in source.imports:
        io_modules = [name for name in imported.candidates if kinds.get(name) is Kind.IO]
        if io_modules and not imported.type_checking:
            yield source.violation(
                imported.line,
                f"a {source.kind.value} file must not import {io_modules[0]}, which is [IO]: declare a Protocol here, "
                "and let an [IO] file pass the object in (for annotations alone: under `if TYPE_CHECKING:`).",
            )


def no_coroutines_in_pure_files(source: SourceFile) -> Iterator[Violation]:
    """Check that a pure file has no ``async def``, except for stubs in a Protocol."""
    if source.kind is not Kind.PURE:
        return
    stubs = {id(stub) for stub in _protocol_stubs(source)}
    functions = (node for node in source.statements if isinstance(node, ast.AsyncFunctionDef))
    coroutines = sorted((node for node in functions if id(node) not in stubs), key=lambda node: node.lineno)
    if coroutines:
        names = ", ".join(node.name for node in coroutines)
        yield source.violation(
            coroutines[0],
            f"`async def` in a pure file ({names}). If they await only injected interfaces, end the first line of the "
            "module docstring with [C]; if this is a thin shell around I/O, with [IO]; else return events as data. "
            "(A Protocol may declare async stubs.)",
        )


def _protocol_stubs(source: SourceFile) -> Iterator[ast.AsyncFunctionDef]:
    for node in source.statements:
        if not isinstance(node, ast.ClassDef):
            continue
        bases = {ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in node.bases}
        if "Protocol" in bases:
            for member in node.body:
                if isinstance(member, ast.AsyncFunctionDef) and all(_is_stub_statement(s) for s in member.body):
                    yield member


def _is_stub_statement(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Pass) or (
        isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    )


def no_io_builtins(source: SourceFile) -> Iterator[Violation]:
    """Check that a pure or [C] file calls no I/O builtin such as ``open``, and no clock method of ``datetime``."""
    if source.kind is Kind.IO:
        return
    for node in source.nodes:
        if _dotted_name(node) in ("datetime.now", "datetime.utcnow", "datetime.today"):
            yield source.violation(node, f"{ast.unparse(node)}: pass the time as an argument `now`.")
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_BUILTINS:
            yield source.violation(
                node,
                f"{node.func.id}() in a {source.kind.value} file: take the text or bytes as an argument; an [IO] file "
                "reads and writes.",
            )


# Docstrings, sizes, names and layout


def has_module_docstring(source: SourceFile) -> Iterator[Violation]:
    """Check that every non-empty file has a module docstring."""
    if source.text.strip() and not ast.get_docstring(source.tree):
        yield source.violation(
            1, "no module docstring: add one, and end its first line with [IO] or [C] unless the file is pure."
        )


def kind_is_spelled_right(source: SourceFile) -> Iterator[Violation]:
    """Check for a misplaced or misspelled kind tag, which would silently make the file count as pure."""
    docstring = ast.get_docstring(source.tree) or ""
    if source.kind is Kind.PURE and re.search(
        r"^\s*\[(io|c)\]|\[(io|c)\]\W*$", docstring, re.IGNORECASE | re.MULTILINE
    ):
        yield source.violation(
            1, "misplaced kind tag: end the docstring's first line with a space and exactly [IO] or [C]."
        )


def count_code_lines(lines: Iterable[str]) -> int:
    """Count the lines that are neither blank nor comments, so that no limit discourages those."""
    return sum(1 for line in map(str.strip, lines) if line and not line.startswith("#"))


def functions_fit_one_screen(source: SourceFile) -> Iterator[Violation]:
    """Check that functions have at most 70 lines, without blank lines and comments. The goal is 40."""
    lines = source.text.split("\n")
    for node in source.statements:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = count_code_lines(lines[node.lineno - 1 : node.end_lineno])
            if length > MAX_FUNCTION_LINES:
                yield source.violation(
                    node, f"{node.name} has {length} lines, the limit is {MAX_FUNCTION_LINES}: split it."
                )


def no_generic_names(source: SourceFile) -> Iterator[Violation]:
    """Check for generic names such as ``utils.py``, ``common.py`` and ``*Manager``."""
    stem = source.path.rpartition("/")[2].removesuffix(".py")
    if re.fullmatch(r"(.*_)?(utils?|common|misc|helpers?)", stem):
        yield source.violation(1, f"{stem}.py is a generic name: name the file after its subject.")
    for node in source.statements:
        if isinstance(node, ast.ClassDef) and node.name.endswith("Manager"):
            yield source.violation(node, f"class {node.name}: replace 'Manager' with a specific noun.")


_JSON_PARSERS = ("storage_model.formats", "initiator_shim.resource_agent.group", "target.migrations.")
"""The imports of the resource agent would delay each failover, and the migrations read formats that have no class."""


def json_is_parsed_in_one_place(source: SourceFile) -> Iterator[Violation]:
    """Check that no module parses JSON by hand. Printing JSON is allowed."""
    if not source.module.startswith(_JSON_PARSERS) and (call := re.search(r"\bjson\.(loads?|decode)\(", source.text)):
        line = source.text.count("\n", 0, call.start()) + 1
        yield source.violation(line, "do not parse JSON by hand: declare the format with storage_model.formats.")


_STATES_VALID_INPUT = re.compile(
    r"\b(must|requires?|required|expected|such as|one of|at (most|least)|give|set|use|run|choose|only)\b"
    r"|suggest_name|hint|URL \(",
    re.IGNORECASE,
)


def errors_have_a_fix(source: SourceFile) -> Iterator[Violation]:
    """Check that a UserError has ``fix=``, unless its text states the valid input.

    An error that passes on a complete message has ``fix=""``. ``target.testing`` reports mistakes in code instead.
    """
    for node in source.nodes if "UserError(" in source.text and not source.path.startswith(FIXTURES) else ():
        is_bare = isinstance(node, ast.Call) and _dotted_name(node.func) == "UserError" and not node.keywords
        if is_bare and not _STATES_VALID_INPUT.search(ast.unparse(node)):
            yield source.violation(node, "this error has no fix: add fix= with a valid example or the next command.")


_PROGRAMS = (
    "pairvol (?:backup|cci|config|events|health|host|init|job|join|pair|path|run|serve|shim|site|snapshot|status|token"
    "|volume|witness)|rbd (?:config|feature|namespace|resize|snap)|chmod|chown|curl|dmsetup|fuser|iscsi-inq|iscsiadm"
    "|journalctl|kubectl|mdadm|mkdir|multipathd?|mv|qemu-img|rm|setfattr|sg_[a-z]+|systemctl|touch"
    "|truncate|udevadm|umount"
)
_PROSE = "again|and|at|first|for|has|here|if|in|is|lists|names|on|or|prints|shows|there|to|with"
# A program and its arguments, up to punctuation or a word of prose. "{}" stands for a value.
_COMMAND = re.compile(rf"(?<![\w/.-])(?:{_PROGRAMS})(?: (?!(?:{_PROSE})\b)[^\s,;()]*[^\s,;().:])+")


def commands_are_quoted(source: SourceFile) -> Iterator[Violation]:
    """Check that only ``format_command`` puts values into shell commands. It knows the commands by ``_PROGRAMS``.

    The rule also checks that the template is no f-string, because mypy treats LiteralString as str.
    """
    for node in source.nodes if source.module != "storage_model.shell" else ():
        if _dotted_name(node) in ("shlex.quote", "shlex.join"):
            yield source.violation(node, "do not quote by hand: use storage_model.shell.format_command.")
        elif any("{}" in command for command in _COMMAND.findall(_read_template(node))):
            yield source.violation(node, "this command has an unquoted value: use storage_model.shell.format_command.")
        elif isinstance(node, ast.Call) and _dotted_name(node.func) == "format_command":
            template = node.args[0]
            if any(isinstance(part, ast.JoinedStr) for part in ast.walk(template)):
                yield source.violation(node, "the template must be a literal: pass its values as arguments.")


def _read_template(node: ast.AST) -> str:
    """Return the text of an f-string, a log format or a ``str.format`` call with "{}" for each value, or else ""."""
    match node:
        case ast.JoinedStr(values=parts):
            return "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
        case ast.Constant(value=str(text)) if "%s" in text:
            return text.replace("%s", "{}")
        case ast.Attribute(value=ast.Constant(value=str(text)), attr="format"):
            return re.sub(r"\{\w*\}", "{}", text)
    return ""


_Function = ast.FunctionDef | ast.AsyncFunctionDef
_COMMAND_HANDLERS = ("target/scsi/commands/", "target/management/commands/", "target/backup/commands/")
_NOT_ERRORS = frozenset({"AssertionError", "NotImplementedError", "asyncio.CancelledError"})


def docstrings_name_errors(source: SourceFile) -> Iterator[Violation]:
    """Check that the docstring of a public function, or that of its class, mentions the errors that it raises itself.

    Command handlers are exempt, because each SCSI handler raises CheckCondition, and each management command UserError.
    """
    for owner in () if source.path.startswith(_COMMAND_HANDLERS) else source.tree.body:
        if not isinstance(owner, _Function | ast.ClassDef) or owner.name.startswith("_"):
            continue
        for function in owner.body if isinstance(owner, ast.ClassDef) else [owner]:
            if not isinstance(function, _Function) or function.name.startswith("_"):
                continue
            docstring = ast.get_docstring(function)
            if docstring and "rais" not in f"{docstring} {ast.get_docstring(owner)}".lower():
                errors = [name for name in _list_raised(function) if name not in docstring]
                if errors:
                    yield source.violation(function, f"{errors[0]} is raised here: name the error in the docstring.")


def _list_raised(block: ast.AST) -> Iterator[str]:
    """Yield the name after each ``raise`` in ``block``, except in nested functions and for ``_NOT_ERRORS``."""
    for node in ast.iter_child_nodes(block):
        if isinstance(node, ast.Raise) and node.exc:
            name = ast.unparse(node.exc.func if isinstance(node.exc, ast.Call) else node.exc)
            if name not in _NOT_ERRORS:
                yield name
        elif not isinstance(node, _Function | ast.expr):
            yield from _list_raised(node)


def no_constant_sleep(source: SourceFile) -> Iterator[Violation]:
    """Check that a test has no fixed sleep, which wastes time on a fast machine and fails on a slow one."""
    for node in source.nodes if "sleep" in source.text else ():
        if not (isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)):
            continue
        called = _dotted_name(node.func).rpartition(".")[2]
        if called == "sleep" and node.args[0].value != 0:
            yield source.violation(
                node,
                f"{ast.unparse(node)} in a test: await the event under asyncio.timeout, or, if it cannot be "
                "awaited, poll a condition with wait_until.",
            )


def every_test_is_collected(source: SourceFile) -> Iterator[Violation]:
    """Check that pytest finds each test function without being given its file. Only then is the test in a suite."""
    is_test_file = source.package == "tests" and PurePosixPath(source.path).name.startswith("test_")
    uncollected = [] if is_test_file else list(source.tree.body)
    for node in source.tree.body:
        if isinstance(node, ast.ClassDef) and not (is_test_file and node.name.startswith("Test")):
            uncollected += node.body

    for node in uncollected:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            yield source.violation(
                node,
                f"nothing runs {node.name}: pytest collects only files tests/**/test_*.py, and classes Test*. "
                "If the test is too long for CI, also give it the mark suite.",
            )


def top_level_is_fixed(paths: list[str]) -> Iterator[Violation]:
    """Check that the top level has only the entries in ``TOP_LEVEL`` and dotfiles."""
    for entry in sorted({path.partition("/")[0] for path in paths}):
        if entry not in TOP_LEVEL and not entry.startswith("."):
            yield Violation(entry, 1, "unexpected top-level entry: move it into a package, tests/ or scripts/.")


def folders_mirror_the_source(paths: Sequence[str]) -> Iterator[Violation]:
    """Check that each test in ``tests/unit/X`` or ``tests/integration/X`` has the source ``target/X``, or ``X``."""
    files = [PurePosixPath(path) for path in paths if path.endswith(".py")]
    folders = {folder.parts for file in files for folder in file.parents}
    for file in files:
        if file.parts[:2] in (("tests", "unit"), ("tests", "integration")) and file.name.startswith("test_"):
            subject = file.parent.parts[2:]
            if not subject or folders.isdisjoint([("target", *subject), subject]):
                yield Violation(str(file), 1, "mirrors no source folder: name its folder after the code that it tests.")


type Rule = Callable[[SourceFile], Iterator[Violation]]

PACKAGE_RULES: tuple[Rule, ...] = (
    storage_model_is_self_contained,
    only_io_imports_process,
    imports_fit_the_kind,
    asyncio_is_for_waiting_only,
    no_coroutines_in_pure_files,
    no_io_builtins,
    json_is_parsed_in_one_place,
    errors_have_a_fix,
    commands_are_quoted,
    docstrings_name_errors,
    has_module_docstring,
    kind_is_spelled_right,
)
EVERYWHERE_RULES: tuple[Rule, ...] = (
    functions_fit_one_screen,
    no_generic_names,
    no_imports_of_tests,
    conformance_tests_do_not_use_the_kit,
)
