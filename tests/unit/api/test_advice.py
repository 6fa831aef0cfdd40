"""Advised requests: their command lines, and which of them expire."""

import shlex

import pytest

from target.api.advice import RESYNC, TAKEOVER, Advice, Fix, advise
from target.api.advice_binding import Binder
from target.api.health_report import Health
from target.api.plan import LossKind
from target.cli.arguments import parse_arguments


def test_printed_request_is_parsed_to_the_same_values() -> None:
    request = advise(TAKEOVER, "db", single=True, incomplete=False, owner="it's a host")
    request = request.accepting(LossKind.DATA, "db").accepting(LossKind.DATA, "db")

    args = parse_arguments(shlex.split(request.format())[1:])

    assert (args.verb, args.name, args.single, args.incomplete) == (TAKEOVER, "db", True, False)
    assert (args.owner, args.accept) == ("it's a host", ["data:db"])


@pytest.mark.parametrize(
    ("advice", "expires"),
    [
        (advise(RESYNC, "db").accepting(LossKind.DATA, "db"), True),
        (advise("cci paircreate", "db", overwrite=True), True),
        (advise("volume move", "db").accepting(LossKind.SNAPSHOTS, "db"), True),
        (advise("volume set", "db", new_wwid=True).accepting(LossKind.HOST_DISK, "db"), True),
        (advise(RESYNC, "db"), False),
        (advise("volume set", "db", local=True).accepting(LossKind.REDUNDANCY, "db"), False),
        (advise("snapshot delete", "db", "old").accepting(LossKind.SNAPSHOTS, "db"), False),
        (advise("host reattach", "a --overwrite b").accepting(LossKind.HOST_DISK, "web"), False),
    ],
)
def test_chain_expires_if_any_request_discards_data(advice: Advice, expires: bool) -> None:
    fix = Fix.of("Always", advise("pair wait", "db"), advice)

    first, second = Binder(Health(findings=(), sites=(), volumes=())).bind(fix).command.split(" && ")

    assert ("--advice" in first) == expires
    assert second == advice.format()
