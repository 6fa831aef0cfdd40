"""Tests of RBD volumes against a real Ceph cluster."""
