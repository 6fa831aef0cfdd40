"""Tests of the upgrade from frozen versions. See "Format changes" in storage_model/README.md."""
