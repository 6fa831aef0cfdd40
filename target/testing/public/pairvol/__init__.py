"""The public Python API of pairvol. See ``pairvol.testing``."""
