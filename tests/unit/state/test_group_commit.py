"""Writes that wait for the metadata thread share one commit."""

from collections.abc import Sequence

import pytest

from target.state.metadata_store import GroupCommit


def test_queued_writes_are_committed_together_and_in_order() -> None:
    commits: list[Sequence[int]] = []
    group = GroupCommit(commits.append)
    jobs = [group.enqueue([number]) for number in range(256)]
    for number, job in enumerate(jobs):
        job()
        assert any(number in commit for commit in commits), "a job returns only after its own commit"
    assert [number for commit in commits for number in commit] == list(range(256)) and len(commits) == 4


def test_failed_commit_fails_all_of_its_writes_and_no_later_one() -> None:
    def commit(statements: Sequence[str]) -> None:
        if "later" not in statements:
            raise OSError("No space left on device")

    group = GroupCommit(commit)
    for job in [group.enqueue(["first"]), group.enqueue(["second"])]:
        with pytest.raises(OSError, match="No space"):
            job()
    group.enqueue(["later"])()
