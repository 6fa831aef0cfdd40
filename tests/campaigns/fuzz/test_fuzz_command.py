"""The ``scripts/verify fuzz`` command: short, interrupted and replayed campaigns, and its memory and log checks."""

import re
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from tests.campaigns.fuzz.campaign import Campaign
from tests.campaigns.fuzz.canary import Canary
from tests.campaigns.fuzz.findings import Finding
from tests.campaigns.fuzz.live_array import LiveArray
from tests.campaigns.fuzz.memory_trend import trend
from tests.support.client_tools import run_script

pytestmark = pytest.mark.sample("none")

MEBIBYTE = 1 << 20

run_fuzz = partial(run_script, "tests.campaigns.fuzz", seconds=60.0)


@pytest.mark.slow
async def test_short_campaign_has_no_findings() -> None:
    status, output = await run_fuzz(
        "--minutes", "5", "--episodes", "100", "--seed", "1", "--connections", "3", seconds=360.0
    )
    assert status == 0, output
    assert output.startswith("seed 1\n")
    assert re.search(r"^findings +none$", output, re.MULTILINE)
    commands = re.search(r"commands (\d+)", output)
    assert commands is not None and int(commands[1]) > 20
    assert "Login Response 0000h" in output and "status 00h" in output and "sense 5h" in output


@pytest.mark.slow
async def test_interrupted_campaign_prints_summary_and_exits_130() -> None:
    status, output = await run_fuzz("--minutes", "5", "--seed", "2", "--progress", "1", interrupt_after="episodes,")
    assert status == 130, output
    assert re.search(r"^findings +none$", output, re.MULTILINE)


@pytest.mark.slow
async def test_campaign_that_ends_during_a_logout_of_the_canary_has_no_findings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    campaign = Campaign(1, 1, tmp_path)
    close = Canary.close

    async def stop_and_close(canary: Canary) -> None:
        campaign.stop()
        await close(canary)

    monkeypatch.setattr("tests.campaigns.fuzz.canary._NEW_LOGIN_PROBABILITY", 1.0)
    monkeypatch.setattr(Canary, "close", stop_and_close)
    await campaign.run(minutes=1)
    assert campaign.findings == []


@pytest.fixture
async def array(tmp_path: Path) -> AsyncIterator[LiveArray]:
    array = await LiveArray(tmp_path).start()
    yield array
    await array.end()


@pytest.mark.slow
async def test_lost_session_of_the_canary_is_a_finding_with_the_logged_reason(array: LiveArray) -> None:
    canary = Canary(array, seed=1)
    await canary.step()
    session = canary._session
    assert session is not None and session._transport is not None
    session._transport.write(b"\xff" * 4096)
    await session.ended
    with pytest.raises(Finding, match=r"example:canary has ended: .*; logged reason: (?!none)"):
        await canary.step()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--minutes", "0"), "--minutes"),
        (("--connections", "0"), "--connections"),
        (("--replay", "nothing"), "KIND:WORKER:NUMBER"),
    ],
)
async def test_invalid_arguments_exit_2(arguments: tuple[str, ...], message: str) -> None:
    status, output = await run_fuzz(*arguments)
    assert status == 2 and message in output


@pytest.mark.slow
async def test_replay_runs_one_episode() -> None:
    status, output = await run_fuzz("--seed", "1", "--replay", "stream:0:1")
    assert status == 0, output
    assert re.search(r"^episodes +stream 1", output, re.MULTILINE)


@pytest.mark.parametrize(
    ("samples", "flat"),
    [
        ([40] * 100, True),
        ([10] * 20 + [40] * 80, True),  # the warm-up does not count
        ([40 + index % 5 for index in range(100)], True),
        ([40] * 60 + [55] * 40, True),  # a step, as caused by the allocator
        ([40 + index // 2 for index in range(100)], False),
        ([40] * 60 + [70] * 40, False),
    ],
)
def test_memory_trend_flags_only_growth_beyond_the_allowance(samples: list[int], flat: bool) -> None:
    """The samples are in MiB."""
    verdict = trend([sample * MEBIBYTE for sample in samples])
    assert verdict is not None and verdict.flat is flat


def test_too_few_samples_give_no_verdict() -> None:
    assert trend([MEBIBYTE] * 10) is None


def test_errors_and_tracebacks_in_the_log_are_flagged(tmp_path: Path) -> None:
    array = LiveArray(tmp_path)
    good = "2026-11-23 02:00:00,123 WARNING pairvol.iscsi: 127.0.0.1:5555 (x): connection dropped: TARGET COLD RESET"
    array._log_line(good)
    assert array.bad_lines == [] and array.drop_reasons == {5555: "TARGET COLD RESET"}
    bad = ["2026-11-23 02:00:00,123 ERROR pairvol.iscsi: x: internal error", "Traceback (most recent call last):"]
    for line in bad:
        array._log_line(line)
    assert array.bad_lines == bad
