"""The architecture rule that keeps a hung mount from freezing the array: its paths are reached by ``access_store``.

A function *blocks* if it calls the file system, or a function that blocks. In the checked files, a coroutine must not
call such a function, nor pass it to ``asyncio.to_thread``, which has no deadline and few threads. Methods are matched
by name, so one that blocks must have "Blocks" in its docstring, and a name of its own.
"""

import ast
from collections.abc import Iterable, Iterator

from tests.support.architecture_rules import SourceFile, Violation

CHECKED = (
    "target/array/",
    "target/backup/commands/",
    "target/backup/lookup.py",
    "target/backup/restore/",
    "target/backup/service.py",
    "target/backup/source/",
    "target/backup/vault/copied_vault.py",
    "target/backup/vault/flatten.py",
    "target/backup/vault/service.py",
    "target/emulator/control/",
    "target/health/",
    "target/management/",
    "target/configuration/volume_files.py",
    "target/store_identity/",
)
EXEMPT = ("target/management/setup/", "target/volumes/bitmaps/bitmap_file.py")
"""``pairvol init`` and ``join`` run outside the array. Bitmaps are in the state directory, which has a watchdog."""
LIBRARIES = ("target/volumes/", "target/snapshots/file_store.py")
"""The files whose blocking functions the checked ones import."""
_SYSTEM_CALLS = frozenset(
    """os.access os.open os.remove os.rename os.replace os.truncate disk_usage exists fstat fstatvfs fsync ftruncate
    getsize getxattr is_block_device is_dir is_file is_symlink isdir isfile lexists listdir lseek lstat mkdir readlink
    realpath removexattr resolve rmdir rmtree samefile scandir setxattr stat statvfs touch unlink""".split()
)


def find_unguarded_calls(sources: Iterable[SourceFile]) -> Iterator[Violation]:
    """Check that the checked files among ``sources`` reach the file system only through ``access_store``."""
    relevant = [
        each for each in sources if each.path.startswith(CHECKED + LIBRARIES) and not each.path.startswith(EXEMPT)
    ]
    blocking = _find_blocking_names(relevant)
    for source in (each for each in relevant if each.path.startswith(CHECKED)):
        undeclared = [method for _, method in _list_methods(source) if not _is_declared_blocking(method)]
        coroutines = [node for node in source.statements if isinstance(node, ast.AsyncFunctionDef)]
        for function in (*coroutines, *undeclared):
            for call in _list_blocking_calls(source, function, blocking):
                fix = ', or add "Blocks" to the docstring' if function in undeclared else ""
                yield source.violation(call, f"{ast.unparse(call)} can hang on a dead mount: use access_store{fix}.")


def _find_blocking_names(sources: list[SourceFile]) -> set[str]:
    """Return functions as ``module:name``, methods as ``.name``, and class methods as ``Class.name``."""
    blocking = {name if "." in name else f".{name}" for name in _SYSTEM_CALLS}
    for source in sources:
        for owner, method in _list_methods(source):
            if _is_declared_blocking(method):
                blocking.add(f"{owner.name if method.decorator_list else ''}.{method.name}")
    functions = [(each, node) for each in sources for node in each.statements if isinstance(node, ast.FunctionDef)]
    while found := {
        name
        for source, node in functions
        if (name := f"{source.module}:{node.name}") not in blocking
        and any(_list_blocking_calls(source, node, blocking))
    }:
        blocking |= found
    return blocking


def _list_methods(source: SourceFile) -> Iterator[tuple[ast.ClassDef, ast.FunctionDef]]:
    for owner in source.statements:
        if isinstance(owner, ast.ClassDef):
            yield from ((owner, node) for node in owner.body if isinstance(node, ast.FunctionDef))


def _is_declared_blocking(function: ast.FunctionDef) -> bool:
    return "Blocks" in (ast.get_docstring(function) or "")


def _list_blocking_calls(source: SourceFile, scope: ast.AST, blocking: set[str]) -> Iterator[ast.Call]:
    """Yield the blocking calls that ``scope`` makes itself, and not in a nested function."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.Call):
            is_handed_over = isinstance(node.func, ast.Attribute) and node.func.attr == "to_thread"
            callees = ast.walk(node) if is_handed_over else [node.func]
            if any(not blocking.isdisjoint(_list_names(source, callee)) for callee in callees):
                yield node
        if not isinstance(node, ast.Lambda | ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _list_blocking_calls(source, node, blocking)


def _list_names(source: SourceFile, node: ast.AST) -> list[str]:
    if isinstance(node, ast.Name):
        module = next((each.module for each in source.imports if each.name == node.id), source.module)
        return [f"{module}:{node.id}"]
    if isinstance(node, ast.Attribute):
        return [f".{node.attr}", f"{getattr(node.value, 'id', '')}.{node.attr}"]
    return []
