"""The public two-site fixtures, for the tests that need no array process."""

from target.testing import array_pair, stretched_pair

__all__ = ["array_pair", "stretched_pair"]
