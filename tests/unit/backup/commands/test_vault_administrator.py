"""A site that has joined a vault can issue API tokens, and must not thereby become the vault's administrator."""

from unittest.mock import MagicMock

import pytest

from storage_model.errors import UserError
from target.backup.lookup import connect, require_vault
from target.backup.service import BackupService

pytestmark = pytest.mark.sample("one case")


def make_context(*, is_local: bool, has_peer: bool) -> MagicMock:
    context = MagicMock(is_local=is_local, array=MagicMock(peer=object() if has_peer else None))
    context.scheduler.backups = MagicMock(BackupService, vault_service=MagicMock())
    context.catalog.version.catalog.backups = {}
    return context


def test_api_token_of_a_vault_with_a_second_site_neither_changes_nor_reads_it() -> None:
    context = make_context(is_local=False, has_peer=True)
    with pytest.raises(UserError, match="works only on the array's machine"):
        require_vault(context)
    assert not connect(context, None, None)


@pytest.mark.parametrize(("is_local", "has_peer"), [(True, True), (False, False)])
def test_own_administrator_uses_the_vault(is_local: bool, has_peer: bool) -> None:
    context = make_context(is_local=is_local, has_peer=has_peer)
    assert require_vault(context) and connect(context, None, None)
