"""Random values for fuzzing, biased towards boundary cases."""

import random
from collections.abc import Sequence

_MOST_DAMAGE = 8


def number(rng: random.Random, bits: int, *landmarks: int) -> int:
    """Return an unsigned ``bits``-bit number: small, near a power of two, the maximum or a landmark, or uniform."""
    largest = (1 << bits) - 1
    kind = rng.randrange(6)
    if kind == 0:
        value = rng.randrange(4)
    elif kind == 1:
        value = (1 << rng.randrange(bits + 1)) + rng.randint(-1, 1)
    elif kind == 2:
        value = largest - rng.randrange(3)
    elif kind < 5 and landmarks:
        value = rng.choice(landmarks) + rng.choice((0, 0, 0, -1, 1))
    else:
        value = rng.getrandbits(bits)
    return min(max(value, 0), largest)


def content(rng: random.Random, length: int) -> bytes:
    """Return ``length`` filler bytes. 70 % of the results repeat one byte, which is fast to build and compare."""
    if rng.random() < 0.7:
        return bytes((rng.choice((0, 0, 0xFF, rng.randrange(256))),)) * length
    return rng.randbytes(length)


def damaged(rng: random.Random, data: bytes) -> bytes:
    """Return ``data`` with a few mutations: changed bits, bytes or numbers, and deleted, inserted or repeated runs."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, _MOST_DAMAGE if rng.random() < 0.2 else 2)):
        position = rng.randrange(len(changed) + 1)
        match rng.randrange(7):
            case 0 if position < len(changed):
                changed[position] ^= 1 << rng.randrange(8)
            case 1 if position < len(changed):
                changed[position] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
            case 2:
                width = rng.choice((2, 3, 4))
                changed[position : position + width] = number(rng, 8 * width, len(data)).to_bytes(width, "big")
            case 3:
                del changed[position : position + rng.randrange(1, 9)]
            case 4:
                del changed[position:]
            case 5:
                changed[position:position] = rng.randbytes(rng.randrange(1, 9))
            case _:
                changed[position:position] = changed[max(0, position - 16) : position]
    return bytes(changed)


def some[T](rng: random.Random, things: Sequence[T], most: int) -> list[T]:
    """Choose up to ``most`` items at random, with replacement."""
    return [rng.choice(things) for _ in range(rng.randrange(most + 1))]
