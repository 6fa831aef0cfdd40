"""The commands that health advises, if the peer is hostile."""

from dataclasses import replace

import pytest

from target.api.advice import Fix, advise
from target.api.site_facts import CatalogProblem, Conflict, InstallationRule, LinkFacts, SiteFacts, UnavailableAddress
from target.health.cli.view import present_findings
from target.health.evaluate import evaluate_health
from target.runtime.output.blocks import format_plain

BERLIN = SiteFacts("berlin", "1", (), LinkFacts("paris", "2", is_up=True))
PARIS = SiteFacts("paris", "2", ())
CHAIN = "pairvol volume set db --local --accept redundancy:db && pairvol site set --portal '[::1]:3260'"


def list_commands(paris: SiteFacts) -> list[str]:
    return [fix.command for finding in evaluate_health(BERLIN, paris, {}, 0.0).findings for fix in finding.fixes]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (CHAIN, [CHAIN]),
        ("pairvol volume remove a;reboot", ["pairvol volume remove 'a;reboot'"]),
        ('pairvol volume remove "$(reboot)"\nreboot', ["pairvol volume remove '$(reboot)' reboot"]),
        ("pairvol volume remove a && reboot", []),
        ("pairvol volume remove 'a", []),
        ("pairvol run -- reboot", []),
    ],
)
def test_command_line_from_the_peer_is_rebuilt_or_dropped(line: str, expected: list[str]) -> None:
    choices = (("If so", line),)
    for paris in (
        replace(PARIS, catalog_problems=(CatalogProblem("hosts", "failed", line),)),
        replace(PARIS, catalog_problems=(CatalogProblem("hosts", "failed", decisions=(Fix("If so", line),)),)),
        replace(PARIS, conflicts=(Conflict(InstallationRule.NAME, "db", "taken", "", choices),)),
        replace(PARIS, unavailable_addresses=(UnavailableAddress("portal", "gone", choices),)),
    ):
        assert list_commands(paris) == expected


def test_request_from_the_peer_cannot_hide_behind_a_harmless_line() -> None:
    fix = Fix("If so", "pairvol volume list", (advise("run --", "reboot", overwrite=True),))
    assert list_commands(replace(PARIS, catalog_problems=(CatalogProblem("hosts", "failed", decisions=(fix,)),))) == []


def test_prose_from_the_peer_starts_no_line() -> None:
    text = "a\nreboot\x1b[2J"
    paris = replace(PARIS, conflicts=(Conflict(InstallationRule.NAME, text, text, "", ((text, CHAIN),)),))
    lines = format_plain(present_findings(evaluate_health(BERLIN, paris, {}, 0.0)))
    assert lines and all(line.isprintable() for line in lines)
