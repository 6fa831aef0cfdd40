"""Cluster software on real Linux kernels, on one stretched pair, through every failure."""
