"""The public fixtures, which the tests in this folder use as another project would."""

from target.testing import iscsi_array, iscsi_array_factory

__all__ = ["iscsi_array", "iscsi_array_factory"]
