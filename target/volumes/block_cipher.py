"""AES-256-XTS block encryption (IEEE 1619). [IO]

Each logical block is one data unit, and its LBA is the tweak. Equal blocks therefore have different ciphertexts, and
each block can be decrypted on its own.
"""

from storage_model.volume import Buffer

KEY_BYTES = 64
"""Two AES-256 keys."""


class BlockCipher:
    """AES-256-XTS with a key of KEY_BYTES whose halves differ."""

    def __init__(self, key: bytes, block_length: int) -> None:
        assert len(key) == KEY_BYTES
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # lazily: the import is slow

        aes = algorithms.AES(key)

        def cipher(block: int) -> "Cipher[modes.XTS]":
            return Cipher(aes, modes.XTS(block.to_bytes(16, "little")))

        self._cipher = cipher
        self._block_length = block_length

    def encrypt(self, first_block: int, data: Buffer) -> bytearray:
        """Encrypt whole blocks, numbered from ``first_block`` on."""
        view, length, result = memoryview(data), self._block_length, bytearray()
        for at in range(0, len(view), length):
            result += self._cipher(first_block + at // length).encryptor().update(view[at : at + length])
        return result

    def decrypt(self, first_block: int, data: Buffer) -> bytearray:
        """Decrypt whole blocks, numbered from ``first_block`` on."""
        view, length, result = memoryview(data), self._block_length, bytearray()
        for at in range(0, len(view), length):
            result += self._cipher(first_block + at // length).decryptor().update(view[at : at + length])
        return result
