"""The result of a crash test, and its text."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from storage_model.errors import PairvolError
from storage_model.quoting import escape_controls

_MAX_LISTED_FILES = 8

type Tree = Mapping[str, Sequence[str]]
"""The description and the identity of each file, by its path."""


@dataclass(frozen=True)
class CrashFailure:
    """A group of ``states`` in which the check fails in the same way. The other fields describe the first of them."""

    states: int
    problem: str
    """How the check has ended, such as ``exit 1``."""
    output: str
    last_mark: str | None
    files: Sequence[str]
    """A line for each file that is neither as before the workload nor as after it, such as ``config is empty``."""
    old_files: Sequence[str]
    """The same for each file that the workload changes, and that is still as before."""
    kept: str | None
    """The directory on this machine that has a copy of the files."""

    def __str__(self) -> str:
        lines = [f"{self.problem}, in {_count_states(self.states)}"]
        lines += [f"  | {line}" for line in self.output.splitlines()]
        lines.append("  before the first mark" if self.last_mark is None else f"  last mark: {self.last_mark}")

        for title, files in ("neither old nor new", self.files), ("still as before the workload", self.old_files):
            lines += [f"  {title}:"] * bool(files) + [f"    {line}" for line in files[:_MAX_LISTED_FILES]]
            if len(files) > _MAX_LISTED_FILES:
                lines.append(f"    and {len(files) - _MAX_LISTED_FILES} more")
        if self.kept is not None:
            lines.append(f"  kept in {self.kept}")
        return "\n".join(map(escape_controls, lines))


@dataclass(frozen=True)
class CrashReport:
    """The result for ``states`` on ``fs``. ``checks`` of them are distinct, and all have taken ``seconds``."""

    fs: str
    states: int
    checks: int
    seconds: float
    is_sample: bool
    """True if the limit has left states out."""
    failures: Sequence[CrashFailure]

    def __str__(self) -> str:
        failed = sum(failure.states for failure in self.failures)
        states = f"a sample of {_count_states(self.states)}" if self.is_sample else _count_states(self.states)
        rate, distinct_rate = (f"{60 * count / self.seconds:,.0f}" for count in (self.states, self.checks))
        summary = (
            f"{self.fs}: the check fails in {failed or 'none'} of {states}\n"
            f"{self.checks:,} of them are distinct; speed: {rate} states a minute, with {distinct_rate} distinct ones"
        )
        return "\n\n".join([*(f"failure {number}: {each}" for number, each in enumerate(self.failures, 1)), summary])


class CrashUnsafe(AssertionError, PairvolError):
    """The check has failed after a power cut. The message is the text of ``report``."""

    def __init__(self, report: CrashReport) -> None:
        super().__init__(report)
        self.report = report


def compare_trees(tree: Tree, old: Tree, new: Tree) -> tuple[list[str], list[str]]:
    """Return the ``files`` and the ``old_files`` of a failure."""
    changed = sorted(path for path in {*tree, *new} if tree.get(path) != new.get(path))

    def describe(*, is_old: bool) -> Iterator[str]:
        for path in changed:
            if (tree.get(path) == old.get(path)) is is_old:
                text = tree[path][0] if path in tree else "is missing"
                has_same_text = any(text == other[path][0] for other in (new, old) if path in other)
                yield f"{path} {text}" + ", but its content or attributes differ" * (has_same_text and not is_old)

    return list(describe(is_old=False)), list(describe(is_old=True))


def _count_states(count: int) -> str:
    return f"{count:,} state{'s' * (count != 1)}"
