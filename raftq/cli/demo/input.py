"""Turns the input files of `raftq demo` into messages, from which its consumers rebuild the files.

Each line is a message: the key is the file's name, a header holds the line number, and the body
includes the line ending. A last message per file, the manifest, holds its size and checksum.
A very long line is split, and its chunks count as lines.
"""

import hashlib
import json
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.errors import InvalidArgument

LINE_HEADER: Final = "line"
MANIFEST_HEADER: Final = "manifest"
LINE_BYTES_MAX: Final = 256 * 1024

_line_headers: Final[list[dict[str, Any]]] = []


class SourceFile(NamedTuple):
    """One file of the input. `name` is its path below the input, as bytes."""

    name: bytes
    path: Path


class FileManifest(NamedTuple):
    """The size and checksum that a rebuilt file must have."""

    name: bytes
    lines: int
    size: int
    sha256: str

    def encode(self) -> bytes:
        fields = {"path": os.fsdecode(self.name), "lines": self.lines}
        return json.dumps(fields | {"size": self.size, "sha256": self.sha256}).encode("ascii")


def decode_manifest(body: bytes) -> FileManifest:
    fields = json.loads(body)
    return FileManifest(os.fsencode(fields["path"]), fields["lines"], fields["size"], fields["sha256"])


def find_files(given: Path | None) -> list[SourceFile]:
    """The files at `given`, or else those of Python's standard library, sorted.

    Raises: InvalidArgument.
    """
    if given is None:
        root = Path(sysconfig.get_path("stdlib"))
        paths = [p for p in root.rglob("*.py") if "site-packages" not in p.relative_to(root).parts]
    elif given.is_file():
        root, paths = given.parent, [given]
    elif given.is_dir():
        root, paths = given, list(given.rglob("*"))
    else:
        raise InvalidArgument(f"--input {given}: there is no such file or directory")
    files = [SourceFile(os.fsencode(path.relative_to(root).as_posix()), path) for path in paths if path.is_file()]
    if not files:
        raise InvalidArgument(f"--input {root}: there are no files")
    return sorted(files)


def split_lines(content: bytes) -> list[bytes]:
    """Split into lines that keep their endings, so that joining them restores the content."""
    lines = content.splitlines(keepends=True)
    if max(map(len, lines), default=0) <= LINE_BYTES_MAX:
        return lines
    return [line[start : start + LINE_BYTES_MAX] for line in lines for start in range(0, len(line), LINE_BYTES_MAX)]


def line_headers(count: int) -> list[dict[str, Any]]:
    """The headers of lines 1 to `count`. All files share these objects."""
    known = _line_headers
    known.extend({LINE_HEADER: number} for number in range(len(known) + 1, count + 1))
    return known[:count]


class MessageChunk(NamedTuple):
    """Messages that are sent by one call, and the manifests among them."""

    bodies: list[bytes]
    keys: list[bytes]
    headers: list[dict[str, Any]]
    manifests: list[FileManifest]


def chunks(files: list[SourceFile], messages: int) -> Iterator[MessageChunk]:
    """Yield the messages of all files in order, in chunks of `messages`.

    Raises: OSError.
    """
    chunk = MessageChunk([], [], [], [])
    for file in files:
        content = file.path.read_bytes()
        lines = split_lines(content)
        manifest = FileManifest(file.name, len(lines), len(content), hashlib.sha256(content).hexdigest())
        headers = line_headers(len(lines))
        start = 0
        while start < len(lines):
            stop = min(len(lines), start + messages - len(chunk.bodies))
            chunk.bodies.extend(lines[start:stop])
            chunk.headers.extend(headers[start:stop])
            chunk.keys.extend([file.name] * (stop - start))
            start = stop
            if len(chunk.bodies) == messages:
                yield chunk
                chunk = MessageChunk([], [], [], [])
        chunk.bodies.append(manifest.encode())
        chunk.headers.append({MANIFEST_HEADER: True})
        chunk.keys.append(file.name)
        chunk.manifests.append(manifest)
        if len(chunk.bodies) == messages:
            yield chunk
            chunk = MessageChunk([], [], [], [])
    if chunk.bodies:
        yield chunk


def count_messages(files: list[SourceFile]) -> int:
    """Estimate the number of messages, for the progress bar and the halfway point."""
    return sum(file.path.read_bytes().count(b"\n") + 1 for file in files)
