"""Named confirmations, and the absence of ``--force`` from advice, messages and pages."""

import pytest

from storage_model.errors import NotConfirmed, UserError
from target.api.plan import Consent, Loss, LossKind, Plan
from tests.support.pages import ROOT, pages

DEFINITIONS = ("target/cli/arguments.py", "target/command_framework/confirmation.py", "target/cli/commands/path.py")
CCI_FILES = ("target/cli/commands/cci/", "target/docs/patent.md")
"""The CCI commands have an option of that name with meanings of its own."""
CCI_HINT_COUNTS = {"target/management/pair_control/hints.py": 5, "target/management/pair_control/takeover.py": 1}


def test_only_the_reference_mentions_force() -> None:
    sources = (path for name in ("target", "storage_model", "initiator_shim") for path in (ROOT / name).rglob("*.py"))
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in sources}
    texts |= {page.name: page.text for page in pages() if page.name != "CHANGELOG.md"}

    counts = {
        name: count
        for name, text in texts.items()
        if not name.startswith(CCI_FILES)
        and (count := sum("--force" in line and "pairvol cci " not in line for line in text.splitlines()))
    }
    assert counts == dict.fromkeys((*DEFINITIONS, "target/docs/commands.md"), 1) | CCI_HINT_COUNTS


@pytest.mark.parametrize("other", ["data:db", "snapshots:/srv/my disk", "data:/srv"])
def test_confirmation_needs_both_the_kind_and_the_object(other: str) -> None:
    plan = Plan(losses=(Loss(LossKind.DATA, "/srv/my disk", "it is overwritten"),))
    with pytest.raises(NotConfirmed, match="it is overwritten; to accept that, add --accept 'data:/srv/my disk'"):
        plan.require_confirmation(Consent.parse([other]))
    plan.require_confirmation(Consent.parse([other, "data:/srv/my disk"]))


@pytest.mark.parametrize("value", ["data", "data:", "db", "all:db", ""])
def test_malformed_confirmation_is_rejected(value: str) -> None:
    with pytest.raises(UserError, match="expected KIND:OBJECT"):
        Consent.parse([value])
