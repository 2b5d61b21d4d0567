"""HyperLogLog estimates the number of different items from 16,384 small registers (Flajolet et al., 2007).

The hash function and the stored string are Redis's, so GET and SET move a value between Redis and the gateway.
The string has a header of 16 bytes, then the registers in one of two forms:

- dense: 6 bits for each register, the lowest bits first.
- sparse: runs. 00nnnnnn and 01nnnnnn nnnnnnnn are n + 1 zeros, and 1vvvvvnn is n + 1 times the value v + 1.
"""

import base64
import math
import re
import string
import struct
from typing import Final

from quorumcache.redis_store.errors import ErrorReply

_INDEX_BITS: Final = 14
REGISTERS: Final = 1 << _INDEX_BITS
_RANK_BITS: Final = 64 - _INDEX_BITS
_DENSE: Final = b"HYLL\0"
_SPARSE: Final = b"HYLL\1"
#: The rest of the header. Its last bit says that it holds no cached estimate.
_NO_ESTIMATE: Final = bytes(10) + b"\x80"
_HEADER_BYTES: Final = 16
_SPARSE_REGISTERS_MAX: Final = 1000
_SPARSE_VALUE_MAX: Final = 32
_EQUAL_REGISTERS: Final = re.compile(rb"\0+|(.)\1{0,3}", re.DOTALL)
# Base64 is the quickest way to cut bytes into groups of 6 bits. It begins with the highest bits, hence the reversals.
_LETTERS: Final = (string.ascii_uppercase + string.ascii_lowercase + string.digits + "+/").encode()
_FROM_LETTERS: Final = bytes.maketrans(_LETTERS, bytes(range(64)))
_TO_LETTERS: Final = bytes.maketrans(bytes(range(64)), _LETTERS)


def unpack(data: bytes) -> bytearray:
    """Return the registers of a stored string."""
    content = data[_HEADER_BYTES:]
    if data.startswith(_DENSE) and len(content) == REGISTERS * 6 // 8:
        return bytearray(base64.b64encode(content[::-1]).translate(_FROM_LETTERS)[::-1])
    if not data.startswith(_SPARSE) or len(data) < _HEADER_BYTES:
        raise ErrorReply("WRONGTYPE Key is not a valid HyperLogLog string value.")
    registers = bytearray()
    codes = iter(content)
    for code in codes:
        if code & 0x80:
            registers += bytes([(code >> 2 & 31) + 1]) * ((code & 3) + 1)
        else:
            registers += bytes(1 + ((code & 63) << 8 | next(codes, 0) if code & 0x40 else code))
        if len(registers) > REGISTERS:
            break
    if len(registers) != REGISTERS:
        raise ErrorReply("INVALIDOBJ Corrupted HLL object detected")
    return registers


def pack(registers: bytearray) -> bytes:
    """Return the string to store."""
    used = registers.translate(None, b"\0")
    if len(used) > _SPARSE_REGISTERS_MAX or max(used, default=0) > _SPARSE_VALUE_MAX:
        return _DENSE + _NO_ESTIMATE + base64.b64decode(registers[::-1].translate(_TO_LETTERS))[::-1]
    codes = bytearray()
    for run in _EQUAL_REGISTERS.finditer(registers):
        value = registers[run.start()]
        more = run.end() - run.start() - 1
        if value:
            codes.append(0x80 | (value - 1) << 2 | more)
        else:
            codes += bytes([more]) if more < 64 else (0x4000 | more).to_bytes(2)
    return _SPARSE + _NO_ESTIMATE + codes


def add(registers: bytearray, item: bytes) -> None:
    """Count an item."""
    rest, index = divmod(_murmur(item), REGISTERS)
    lowest_bit = (rest & -rest).bit_length() or _RANK_BITS + 1
    registers[index] = max(registers[index], lowest_bit)


def _murmur(data: bytes) -> int:
    """Return Austin Appleby's MurmurHash64A, with Redis's seed."""
    factor = 0xC6A4A7935BD1E995
    mask = (1 << 64) - 1
    state = 0xADC83B19 ^ (len(data) * factor & mask)
    whole = len(data) // 8
    for word in struct.unpack_from(f"<{whole}Q", data):
        mixed = word * factor & mask
        state = (state ^ (mixed ^ mixed >> 47) * factor) * factor & mask
    if tail := data[whole * 8 :]:
        state = (state ^ int.from_bytes(tail, "little")) * factor & mask
    state = (state ^ state >> 47) * factor & mask
    return state ^ state >> 47


def estimate(registers: bytearray) -> int:
    """Return the improved raw estimate of Ertl, "New cardinality estimation algorithms for HyperLogLog sketches"."""
    shares = [registers.count(value) / REGISTERS for value in range(_RANK_BITS + 2)]
    empty = shares[0]
    not_full = 1 - shares[-1]
    if empty == 1:
        return 0
    # The paper's two series. Their later terms are too small to change a float.
    sigma = empty + sum(math.ldexp(empty ** (1 << k), k - 1) for k in range(1, 32))
    tau = (1 - not_full - sum(math.ldexp((1 - not_full**0.5**k) ** 2, -k) for k in range(1, 64))) / 3
    total = sigma + sum(math.ldexp(shares[k], -k) for k in range(1, _RANK_BITS + 1)) + math.ldexp(tau, -_RANK_BITS)
    largest = (1 << 63) - 1
    return min(round(REGISTERS / (2 * math.log(2)) / total), largest) if total > 0 else largest
