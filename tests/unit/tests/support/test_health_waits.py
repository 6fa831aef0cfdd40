"""The waits for health: their conditions and their error."""

from unittest.mock import AsyncMock, Mock

import pytest

from target.api.health_report import Finding, Health, Kind
from target.testing.harness.waiting import WaitTimeout
from tests.support import health_waits
from tests.support.health_waits import has_finding, wait_for_health, wait_for_output


async def test_wait_ends_only_when_one_report_meets_all_conditions(monkeypatch: pytest.MonkeyPatch) -> None:
    link = Finding(Kind.LINK_DOWN, "paris", "no answer")
    stale = Finding(Kind.STALE, "db", "stale at paris")
    reports = [Health(findings=findings).as_json() for findings in ((link,), (stale,), (link, stale))]
    monkeypatch.setattr(health_waits, "manage", AsyncMock(side_effect=reports))
    health = await wait_for_health(Mock(), has_finding(Kind.LINK_DOWN), has_finding(Kind.STALE))
    assert health.findings == (link, stale)


@pytest.mark.parametrize(("pattern", "status"), [("HEALTHY", 1), ("AT RISK", 0)])
async def test_timeout_shows_the_last_report(pattern: str, status: int) -> None:
    run = AsyncMock(return_value=(1, "AT RISK: paris: no answer"))
    with pytest.raises(WaitTimeout, match="exit status 1\nAT RISK: paris: no answer"):
        await wait_for_output(run, pattern, status=status, within=0)
