"""The block size, the spacing and the digest that the content samples and the image seal share.

Both store their results, and a difference counts as a change of the store. These values therefore cannot change.
"""

from hashlib import sha256

SAMPLE_BYTES = 4096
SPREAD_SAMPLES = 32
"""The number of samples that :func:`spread_samples` spaces over a whole store."""


def spread_samples(start_bytes: int, size_bytes: int) -> range:
    """Return evenly spaced byte offsets in a store of ``size_bytes``, from ``start_bytes`` on."""
    return range(start_bytes, size_bytes, max(SAMPLE_BYTES, size_bytes // SPREAD_SAMPLES))


def compute_digest(data: bytes | bytearray | memoryview) -> str:
    """Return the first 16 hexadecimal digits of the SHA-256 of ``data``."""
    return sha256(data).hexdigest()[:16]
