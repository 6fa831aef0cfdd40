"""The base classes of stored records and JSON messages."""

import json
from dataclasses import replace
from enum import Enum

import pytest

from storage_model.formats import Message, Stored, Uint8, required
from storage_model.pair.states import PairVerb
from target.scsi.unit.sanitize_state import EraseMethod


class Part(Stored, frozen=True):
    number: Uint8 = required(0)
    names: frozenset[str] = frozenset()

    def validate(self) -> None:
        if "" in self.names:
            raise ValueError("a name is empty")


class PartList(Message, frozen=True):
    parts: dict[str, tuple[Part, ...]]
    path: str = ""


def test_record_omits_defaults_unless_required_and_sorts_sets() -> None:
    assert Part().encode() == '{"number":0}'
    assert json.loads(replace(Part(1), names=frozenset("hgfedcba")).encode())["names"] == list("abcdefgh")


def test_message_ignores_unknown_fields_and_keeps_a_file_name_that_is_not_utf_8() -> None:
    message = PartList({"a": (Part(7),)}, "caf\udce9")
    assert PartList.decode(message.encode()) == PartList.from_json(message.as_json() | {"later": 1}) == message


@pytest.mark.parametrize(
    ("part", "problem"),
    [
        (b"{}", "missing required field `number`"),
        (b'{"number": 256}', "<= 255"),
        (b'{"number": true}', "got `bool`"),
        (b'{"number": NaN}', "got `float`"),
        (b'{"number": 1, "names": [""]}', "a name is empty"),
        (b'{"number": 1, "\\ud800": 1}', "surrogates"),
        pytest.param(b'{"number": 1, "\\n%s": 1}' % (b"x" * 5000), "unknown field", id="long key"),
        pytest.param(b"9" * 5000, "not JSON", id="long number"),
        pytest.param(b"[" * 100_000, "nested too deeply", id="deep"),
        (b'"\xff"', "not JSON"),
    ],
)
def test_invalid_nested_record_is_rejected_in_one_short_line(part: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=f"^malformed part list: .*{problem}") as raised:
        PartList.decode(b'{"parts": {"a": [%s]}}' % part)
    assert str(raised.value).isprintable() and len(str(raised.value)) < 300


def test_field_with_another_name_in_json_is_checked() -> None:
    class Renamed(Stored, frozen=True, rename="camel"):
        first_part: Part = required(Part())

    assert Renamed.decode(Renamed().encode()) == Renamed()
    with pytest.raises(ValueError, match=r"missing required field `firstPart`"):
        Renamed.decode("{}")
    with pytest.raises(ValueError, match="a name is empty"):
        Renamed.decode('{"firstPart": {"number": 1, "names": [""]}}')


@pytest.mark.parametrize("kind", [PairVerb, EraseMethod])
def test_encoded_value_of_an_enum_is_independent_of_its_log_text(kind: type[Enum]) -> None:
    assert [each.value for each in kind] == [each.name.lower() for each in kind]
