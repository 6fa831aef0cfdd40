"""Stable LUN and LDEV numbers for volumes that do not configure them."""

from pathlib import Path
from typing import Any

from target.configuration.config import read_document
from target.configuration.lun_history import MAX_REMOVED_VOLUMES, LunHistory, LunRecord, assign_numbers, update_history
from target.state.site_files import SiteFiles


class Site:
    def __init__(self) -> None:
        self.history: LunHistory = ()

    def load(self, *volumes: str | dict[str, Any]) -> dict[str, int]:
        """Apply a configuration, and return the LUNs by volume name."""
        entries = [{"size": "1MiB"} | ({"name": each} if isinstance(each, str) else each) for each in volumes]
        parsed = read_document({"array": {}, "volumes": assign_numbers(entries, self.history)}, "site.toml").volumes
        self.history = update_history(self.history, parsed)
        return {volume.name: volume.lun for volume in parsed}


def test_removing_or_reordering_sections_renumbers_no_volume() -> None:
    site = Site()
    assert site.load("a", "b", "c") == {"a": 0, "b": 1, "c": 2}
    assert site.load("c", "b") == {"b": 1, "c": 2}
    assert [(record.name, record.ldev) for record in site.history] == [("a", 1), ("c", 3), ("b", 2)]
    assert site.load("new", "b") == {"new": 3, "b": 1}
    assert site.load("b", "a") == {"a": 0, "b": 1}


def test_explicit_lun_wins_and_a_renamed_volume_keeps_its_lun() -> None:
    site = Site()
    site.load("a", {"name": "b", "file": "b.img"})
    assert site.load({"name": "renamed", "file": "b.img"}, {"name": "c", "lun": 0}) == {"renamed": 1, "c": 0}
    assert site.load("a", "c") == {"a": 2, "c": 0}


def test_freed_lun_is_reused_only_after_many_removals() -> None:
    site = Site()
    luns = [site.load(f"v{number}")[f"v{number}"] for number in range(MAX_REMOVED_VOLUMES + 3)]
    assert luns == [*range(MAX_REMOVED_VOLUMES + 2), 0] and len(site.history) == MAX_REMOVED_VOLUMES + 1


def test_history_is_read_from_the_state_directory(tmp_path: Path) -> None:
    (tmp_path / "luns.json").write_text('[["db", 3, 4, null, true]]')
    assert SiteFiles(tmp_path).read_lun_history() == (LunRecord("db", 3, 4, None, is_removed=True),)
