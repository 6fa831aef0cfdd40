"""Limits on the size of ``Replica`` and on the modules that may change it."""

import ast
from pathlib import Path

import target
from target.replication.replica.replica import Replica

TARGET = Path(target.__file__).parent


def assigned_attributes(path: Path) -> set[str]:
    """Return the source text of every attribute that the module assigns, for example ``self._replica.peer.pair``."""
    nodes = ast.walk(ast.parse(path.read_text()))
    return {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}


def test_replica_has_at_most_30_attributes() -> None:
    assert 0 < len(assigned_attributes(TARGET / "replication" / "replica" / "replica.py")) <= 30


def test_replica_has_at_most_30_methods() -> None:
    assert len([member for member in vars(Replica).values() if callable(member) or isinstance(member, property)]) <= 30


def test_other_modules_change_a_replica_through_methods() -> None:
    found = {
        (path.name, attribute.rpartition("replica.")[2])
        for path in TARGET.rglob("*.py")
        if "replica" in path.read_text()  # parsing all modules takes seconds
        for attribute in assigned_attributes(path)
        if "replica." in attribute
        or "replicas[" in attribute
        or (path.name == "replica_group.py" and attribute.startswith("self["))
    }
    assert found == {("reservations.py", "reservation_seq"), ("served_pair.py", "identity")}
