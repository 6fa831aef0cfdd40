"""Volumes on a real Ceph."""
