"""Failover tests of cluster software on real Linux kernels that share one active/active pair."""
