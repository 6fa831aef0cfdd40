"""The names of the sites in messages."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner, PairRefused
from storage_model.pair.states import Refusal
from storage_model.site_names import SiteNames

ROOT = Path(__file__).parents[3]
UNNAMED_REFERENCE = re.compile(r"\bthe peer\b|\barray (%s|\{)")
PACKAGES_WITH_NAMES = (
    "target/health",
    "storage_model/pair",
    "target/array",
    "target/emulator/control",
    "target/events",
    "target/management",
    "target/replication",
    "target/store_identity",
)
EXEMPT_FILES = {
    "target/management/pair_control/hints.py": "the hint for a command that concerns no pair",
    "storage_model/pair/timeouts.py": "the rules between the timeouts",
    "target/replication/control/messages.py": "protocol errors, which the link logs with the name",
    "target/replication/link/rpc.py": "replies, which the caller reads as being about its peer",
}
EXEMPT_MESSAGES = (
    "the peer cannot connect to",  # the other site from the address, which may be either
    "the join request is not for the peer of",
    "the peer may lack acknowledged writes",  # the pure rules have no names
    "fenced P-VOL of an active/active pair",  # a row of the access table
    "cannot decompress the peer's",  # a protocol error, which the link logs with the name
    "the peer's reservation",  # likewise
)


def list_texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the text of each string below ``node`` that is not a docstring."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield node.lineno, text
        case ast.JoinedStr(values=parts):
            yield node.lineno, "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from list_texts(child)


def test_messages_refer_to_a_site_by_its_name() -> None:
    files = (path.relative_to(ROOT) for package in PACKAGES_WITH_NAMES for path in (ROOT / package).rglob("*.py"))
    unnamed = [
        f"{path}:{line}: {text}"
        for path in files
        if str(path) not in EXEMPT_FILES
        for line, text in list_texts(ast.parse((ROOT / path).read_text()))
        if UNNAMED_REFERENCE.search(text) and not text.startswith(EXEMPT_MESSAGES)
    ]
    assert unnamed == [], "write {sites.peer} or {sites.of(serial)}"


def test_site_without_a_name_is_called_by_its_serial_number_or_the_peer() -> None:
    named = SiteNames("30095", "berlin", "30096", "paris")
    unnamed = SiteNames("30095", "", "30096", "")
    assert (named.peer, *map(named.of, ("30095", "30096", "40000"))) == ("paris", "berlin", "paris", "array 40000")
    assert (unnamed.peer, unnamed.of("30096")) == ("the peer", "array 30096")


def test_refusal_is_described_with_the_names_of_its_reader() -> None:
    sites = SiteNames("30095", "berlin", "30096", "paris")
    owner = Owner("30096", ITNexus("iqn.host", bytes(6)))
    assert PairRefused(Refusal.PEER_UNREACHABLE).describe(sites) == "paris is unreachable"
    assert PairRefused(Refusal.OWNED, owner).describe(sites) == "the quorum volume has an owner (iqn.host at paris)"
    assert str(PairRefused(Refusal.OWNED, owner)) == "the quorum volume has an owner (iqn.host at array 30096)"
