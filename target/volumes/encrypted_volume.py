"""An encrypting volume filter, which provides the key for SANITIZE CRYPTOGRAPHIC ERASE. [IO]

The key is stored beside the volume file, so it gives no protection against a user who can read both. Its purpose is
erasure: replacing the key instantly makes all earlier data unreadable, including copies inside the backing store.

An all-zero backing block is a hole or was never written, and reads as zeros. Real data encrypts to all zeros with a
probability of only 2 ** -4096.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import override

from storage_model.errors import UserError
from storage_model.options.secret import SecretSource
from storage_model.process.atomic_files import write_atomically
from storage_model.process.locations import fix_for_path
from storage_model.process.secret_files import read_secret_file
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, MediumFailure, Pieces
from target.volume import Volume, VolumeFilter
from target.volumes.companions.companion_files import KEY_SUFFIX

KEY_BYTES = 64
"""Two AES-256 keys."""

_MAX_INLINE_BYTES = 64 << 10
"""The largest request that is encrypted or decrypted on the event loop. Larger ones use a thread."""


class BlockCipher:
    """AES-256-XTS with a key of KEY_BYTES whose halves differ.

    Each logical block is one data unit, and its LBA is the tweak. Equal blocks therefore have different ciphertexts,
    and each block can be decrypted on its own.
    """

    def __init__(self, key: bytes, block_length: int) -> None:
        assert len(key) == KEY_BYTES
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # lazily: the import is slow

        aes = algorithms.AES(key)

        def cipher(block: int) -> Cipher[modes.XTS]:
            return Cipher(aes, modes.XTS(block.to_bytes(16, "little")))

        self._cipher = cipher
        self._block_length = block_length

    def encrypt(self, first_block: int, data: Buffer) -> bytearray:
        """Encrypt whole blocks, numbered from ``first_block`` on."""
        view = memoryview(data)
        length = self._block_length
        result = bytearray()
        for at in range(0, len(view), length):
            result += self._cipher(first_block + at // length).encryptor().update(view[at : at + length])
        return result

    def decrypt(self, first_block: int, data: Buffer) -> bytearray:
        """Decrypt whole blocks, numbered from ``first_block`` on."""
        view = memoryview(data)
        length = self._block_length
        result = bytearray()
        for at in range(0, len(view), length):
            result += self._cipher(first_block + at // length).decryptor().update(view[at : at + length])
        return result


class KeyFile:
    """A volume's encryption key, stored in ``<volume file>.key``."""

    def __init__(self, path: Path, key: bytes) -> None:
        self._path = path
        self.key = key

    @classmethod
    def open(cls, volume: Path) -> KeyFile:
        """Load the key of a volume file, or generate one if the file is missing or empty. Blocks; raises UserError."""
        path = key_path(volume)
        try:
            if volume.exists() and volume.stat().st_size and not path.exists():
                raise UserError(f"volume file {volume}: its key {path} is missing", fix="restore it to read the volume")
            if not path.exists():
                with write_atomically(path, may_replace=False) as file:  # another process may have just created it
                    file.write(os.urandom(KEY_BYTES))
            key = read_secret_file(SecretSource(str(path), key_label="key file", separator=" "))
        except OSError as error:
            fix = fix_for_path(error, path.parent, is_read_only=False)
            raise UserError(f"key file {path}: {error.strerror}", fix=fix) from None

        if len(key) != KEY_BYTES:
            raise UserError(
                f"key file {path}: it has {len(key)} bytes, not {KEY_BYTES}",
                fix="restore it, because the volume cannot be read without it",
            )
        return cls(path, key)

    def replace(self) -> bytes:
        """Durably overwrite the key in place and return the new key. After an OSError, either key may be on disk."""
        key = os.urandom(KEY_BYTES)
        _write_key(self._path, key)
        self.key = key
        return key


class MemoryKey:
    """The encryption key of a volume in memory."""

    def __init__(self) -> None:
        self.key = os.urandom(KEY_BYTES)

    def replace(self) -> bytes:
        self.key = os.urandom(KEY_BYTES)
        return self.key


def check_has_no_key(volume: Path) -> None:
    """Raise UserError if a volume that is configured as unencrypted has a key file.

    A host would mistake the ciphertext for a blank disk and overwrite it.
    """
    path = key_path(volume)
    if os.path.exists(path):  # unlike Path.exists, never raises; opening the volume reports any error
        raise UserError(
            f"volume file {volume}: its key {path} exists, so the volume is encrypted",
            fix="add the option encrypted (encrypted = true), or move the key away",
        )


def key_path(volume: Path) -> Path:
    return volume.with_name(volume.name + KEY_SUFFIX)


def _write_key(path: Path, key: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.pwrite(descriptor, key, 0)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class EncryptedVolume(VolumeFilter):
    """The plaintext of ``backing``. Without ``can_replace_key``, the key belongs to another volume."""

    def __init__(self, backing: Volume, key: KeyFile | MemoryKey, *, can_replace_key: bool = True) -> None:
        super().__init__(backing)
        self.has_atomic_writes = backing.has_atomic_writes
        self.can_replace_key = can_replace_key
        self._key = key
        self._cipher = BlockCipher(key.key, backing.block_length)

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data = await self.backing.read(offset_bytes, length_bytes)
        return await _run_cipher(self._decrypt, offset_bytes, data)

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.backing.write(offset_bytes, await _run_cipher(self._encrypt, offset_bytes, data), fua=fua)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        await self.backing.write_atomic(offset_bytes, await _run_cipher(self._encrypt, offset_bytes, data))

    @override
    def skip_flush(self) -> bool:
        return self.backing.skip_flush()

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self.backing.unmap(offset_bytes, length_bytes)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return await self.backing.block_status(offset_bytes, length_bytes, limit)

    @override
    async def skip_holes(self, pieces: Pieces) -> Pieces:
        return await self.backing.skip_holes(pieces)

    @override
    async def replace_key(self) -> None:
        assert self.can_replace_key
        try:
            key = await asyncio.to_thread(self._key.replace)
        except OSError as error:
            raise MediumFailure(f"the key cannot be replaced: {error.strerror}") from error
        self._cipher = BlockCipher(key, self.block_length)

    def _encrypt(self, offset_bytes: int, data: Buffer) -> Buffer:
        return self._cipher.encrypt(offset_bytes // self.block_length, data)

    def _decrypt(self, offset_bytes: int, data: Buffer) -> Buffer:
        view = memoryview(data)
        length = self.block_length
        zeros = bytes(length)
        if view == bytes(len(view)):
            return data

        plain = self._cipher.decrypt(offset_bytes // length, data)
        for at in range(0, len(view), length):
            if view[at : at + length] == zeros:
                plain[at : at + length] = zeros
        return plain


async def _run_cipher(work: Callable[[int, Buffer], Buffer], offset_bytes: int, data: Buffer) -> Buffer:
    if len(data) <= _MAX_INLINE_BYTES:
        return work(offset_bytes, data)
    return await asyncio.to_thread(work, offset_bytes, data)
