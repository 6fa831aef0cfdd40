"""A certificate with its private key, as a value."""

from storage_model.formats import Stored


class KeyPair(Stored, frozen=True):
    """A certificate and its private key, both in PEM format."""

    certificate: str
    private_key: str

    def __repr__(self) -> str:
        return "KeyPair(hidden)"
