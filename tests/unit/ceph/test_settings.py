"""``config check`` finds the settings for which a gateway would refuse an RBD image."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest

from storage_model.errors import UserError
from target.ceph import connection
from target.ceph.rbd_pool import RbdPool
from target.cli import check
from target.volumes.opening.path_errors import CephUnreachable
from tests.support.configuration import check_configuration, load_configuration


@pytest.fixture
def rbd(monkeypatch):
    module = MagicMock()
    for user in (connection, check):
        monkeypatch.setattr(user, "import_system_module", lambda *_: module)
    monkeypatch.setattr(RbdPool, "_connected", lambda _: nullcontext())
    monkeypatch.setattr(RbdPool, "_pool", None, raising=False)
    return module


async def check_image(rbd, mode):
    image = rbd.Image.return_value.__enter__.return_value
    image.config_list.return_value = [{"name": "rbd_persistent_cache_mode", "value": mode}]
    config, _ = load_configuration(["--portal", "127.0.0.1:0", "--volume", "rbd=pool/db"])
    await check_configuration(config)


@pytest.mark.parametrize("mode", ["ssd", "rwl"])
async def test_persistent_write_log_is_refused_until_it_is_disabled(rbd, mode):
    with pytest.raises(UserError, match="rbd config image set pool/db rbd_persistent_cache_mode disabled"):
        await check_image(rbd, mode)
    await check_image(rbd, "disabled")


async def test_unreachable_cluster_causes_only_a_warning(rbd, caplog):
    rbd.Image.side_effect = CephUnreachable("no response from Ceph", fix="check ceph status")
    await check_image(rbd, "ssd")
    assert "the settings of the image were not checked" in caplog.text
