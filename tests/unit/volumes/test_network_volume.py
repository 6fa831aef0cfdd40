"""Extents and configuration of network volumes (NBD and Ceph RBD)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import UserError
from target.configuration.config import parse_config
from target.configuration.volumes import parse_volume_option
from target.volumes.network_volume import build_extents
from target.volumes.system_modules import import_system_module


@given(st.lists(st.tuples(st.integers(0, 70), st.integers(1, 20))))
def test_a_block_is_a_hole_only_if_no_byte_of_it_has_data(mapped: list[tuple[int, int]]) -> None:
    blocks = [
        (at, each.is_mapped)
        for each in build_extents(8, 56, mapped, 4)
        for at in range(each.offset_bytes, each.offset_bytes + each.length_bytes, 4)
    ]
    assert blocks == [
        (at, any(first < at + 4 and at < first + length for first, length in mapped)) for at in range(8, 56, 4)
    ]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ("rbd=disk", "rbd must be POOL/IMAGE"),
        ("rbd=rbd/disk@monday", "rbd must be POOL/IMAGE"),
        ("nbd=/run/socket", "nbd must be a URI such as nbd://"),
        ("1G,rbd=rbd/disk", "omit the size"),
        ("rbd=rbd/disk,encrypted", "cannot be encrypted"),
        ("nbd=nbd://host,full", "cannot be fully provisioned"),
        ("rbd=rbd/disk,file=disk.img", "set only one of file, memory, rbd and nbd"),
        ("1G,ceph-user=iscsi", "require rbd="),
    ],
)
def test_invalid_network_volume_options_are_rejected(options: str, line: str) -> None:
    with pytest.raises(UserError, match=line):
        parse_volume_option(options, 0)


def test_network_volume_gets_no_file_in_the_state_directory() -> None:
    text = (
        '[array]\niqn = "iqn.2026-11.org.example:a"\nstate_dir = "state"\n[[volumes]]\nname = "disk"\nrbd = "rbd/disk"'
    )
    (volume,) = parse_config(text, "array.toml").volumes
    assert (volume.file, volume.remote_url) == (None, "rbd:rbd/disk")


def test_a_missing_binding_names_its_package() -> None:
    with pytest.raises(UserError, match="disk: No module named 'no_binding': install python3-binding"):
        import_system_module("no_binding", "disk", "python3-binding")
