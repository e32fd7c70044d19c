"""A small checksummed file that is replaced atomically, such as a node's identity.

    0      4   5        8               12              16            24
    +------+---+--------+---------------+---------------+-------------+-----------+
    |"rqsf"|ver| zeros  | payload_bytes | zeros         | checksum    | payload   |
    |      |u8 | 3 bytes| u32           | u32           | u64         |           |
    +------+---+--------+---------------+---------------+-------------+-----------+

checksum = xxh3_64(bytes 0..16 | payload). Saving writes a temporary file, syncs it, renames it and
syncs the directory, so a crash leaves either the old content or the new.
"""

from collections.abc import Callable
from contextlib import closing
from struct import Struct
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.env import Disk
from raftq.base.limits import FORMAT_VERSION, MIB
from raftq.errors import Corrupted
from raftq.log.storage.bit_flips import correct_bit

TEMPORARY: Final = ".tmp"
"""The suffix of an unfinished file. Recovery deletes such files."""

MAX_PAYLOAD_BYTES: Final = 16 * MIB
"""Guards against reading a wrong file into memory."""

_HEADER: Final = Struct("<4sB3xI4x")
_CHECKSUM: Final = Struct("<Q")
_MAGIC: Final = b"rqsf"


def directory_of(path: str) -> str:
    return path.rpartition("/")[0]


def encode(payload: bytes) -> bytes:
    head = _HEADER.pack(_MAGIC, FORMAT_VERSION, len(payload))
    return head + _CHECKSUM.pack(xxh3_64_intdigest(head + payload)) + payload


def decode(data: bytes, path: str) -> bytes:
    """The payload.

    Raises: Corrupted.
    """
    overhead = _HEADER.size + _CHECKSUM.size
    if len(data) < overhead:
        raise Corrupted(f"{path} has {len(data)} bytes, at least {overhead} are needed")
    magic, version, payload_bytes = _HEADER.unpack_from(data)
    if magic != _MAGIC or version != FORMAT_VERSION:
        raise Corrupted(f"{path} begins with {magic!r} and version {version}")
    payload = data[overhead:]
    (checksum,) = _CHECKSUM.unpack_from(data, _HEADER.size)
    if len(payload) != payload_bytes or (xxh3_64_intdigest(data[: _HEADER.size] + payload) != checksum):
        raise Corrupted(f"{path} fails its checksum; restore it, or replace this replica")
    return payload


def save(disk: Disk, path: str, payload: bytes) -> None:
    """Replace the file durably. This blocks, so use it only for data that rarely changes.

    Raises: OSError; the file then has either its old or its new content.
    """
    assert len(payload) <= MAX_PAYLOAD_BYTES
    directory, temporary = directory_of(path), path + TEMPORARY
    name = temporary.rpartition("/")[2]
    if name in disk.names(directory):
        disk.remove(temporary)
    with closing(disk.open(temporary, create=True)) as file:
        file.write(0, (encode(payload),))
        file.sync_now()
    disk.rename(temporary, path)
    disk.sync_directory(directory)


def save_later(disk: Disk, path: str, payload: bytes, done: Callable[[OSError | None], None]) -> None:
    """Like `save`, but without blocking. Calls `done` once, with any error.

    Only one save of a path may be in flight.
    """
    assert len(payload) <= MAX_PAYLOAD_BYTES
    directory, temporary = directory_of(path), path + TEMPORARY
    try:
        if temporary.rpartition("/")[2] in disk.names(directory):
            disk.remove(temporary)
        file = disk.open(temporary, create=True)
    except OSError as error:
        done(error)
        return

    def synced(error: OSError | None) -> None:
        file.close()
        if error is None:
            try:
                disk.rename(temporary, path)
            except OSError as problem:
                error = problem
        if error is None:
            disk.in_background(lambda: disk.sync_directory(directory), done)
        else:
            done(error)

    try:
        file.write(0, (encode(payload),))
    except OSError as error:
        file.close()
        done(error)
        return
    file.sync(synced)


def load(disk: Disk, path: str, *, corrects: bool = False) -> bytes | None:
    """The payload last saved, or None if there is no such file.

    With `corrects`, one flipped bit is corrected in the result. The file stays as it is.

    Raises: Corrupted, OSError.
    """
    try:
        file = disk.open(path)
    except FileNotFoundError:
        return None
    with closing(file):
        data = file.read(0, MAX_PAYLOAD_BYTES + 64)
    return decode(corrected(data) if corrects else data, path)


def corrected(data: bytes) -> bytes:
    """A file's bytes with one flipped bit corrected. Any other bytes are returned as they are."""
    candidate = bytearray(data)
    checksum_end = _HEADER.size + _CHECKSUM.size

    def is_valid() -> bool:
        checksum = xxh3_64_intdigest(candidate[: _HEADER.size] + candidate[checksum_end:])
        return candidate[_HEADER.size : checksum_end] == _CHECKSUM.pack(checksum)

    if not is_valid():
        correct_bit(candidate, range(len(data)), is_valid, cost_bytes=3 * len(data))
    return bytes(candidate)
