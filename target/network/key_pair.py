"""A certificate with its private key, as a value."""

from storage_model.formats import Stored


class KeyPair(Stored, frozen=True):
    """A certificate and its private key, both in PEM format."""

    certificate: str
    private_key: str

    @classmethod
    def split(cls, pem: str) -> KeyPair:
        """Return the parts of a text that has one certificate and then its key."""
        certificate, end, private_key = pem.partition("-----END CERTIFICATE-----\n")
        return cls(certificate + end, private_key)

    def __repr__(self) -> str:
        return "KeyPair(hidden)"
