"""The volume kinds that the libiscsi suite runs on, and the runs that are planned for each."""

import pytest

from target.configuration.options import parse_volume_option
from tests.campaigns.libiscsi.kinds import KEEP_FREED_MEMORY, KINDS, LUN_RESET, Kind, Run, runs_of


def test_kind_names_and_files_are_unique() -> None:
    files = [kind.file for kind in KINDS if kind.file]
    assert len({kind.name for kind in KINDS}) == len(KINDS) and len(set(files)) == len(files)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_volume_options_match_the_name_of_the_kind(kind: Kind) -> None:
    options = kind.volume if kind.file is None else f"{kind.volume},file=f"
    config = parse_volume_option(f"64MiB,{options}" if kind.prefilled_bytes else options, 0)
    assert config.is_thin == (not kind.name.startswith("full"))
    assert config.block_length == (4096 if kind.name.endswith("4096") else 512)
    assert config.write_protected == (kind.name == "read-only") == bool(kind.prefilled_bytes)
    assert config.removable == (kind.name == "removable")
    assert config.encrypted == (kind.name == "encrypted")
    assert (config.physical_block_length is not None) == (kind.name == "physical")


def test_tests_are_grouped_into_runs_by_suite() -> None:
    tests = ["Read6.Simple", "Read6.BeyondEol", "Sanitize.Reset", "iSCSITMF.AbortTaskSimpleAsync", LUN_RESET]
    assert runs_of(Kind("k", "1MiB"), tests) == [
        Run("ALL.Read6"),
        Run("ALL.Sanitize", paths=1),
        Run("ALL.iSCSITMF"),
        Run(f"*.{LUN_RESET}", environment=KEEP_FREED_MEMORY),
    ]
    assert runs_of(Kind("k", "1MiB", suites=("Read6",)), tests) == [Run("ALL.Read6")]
