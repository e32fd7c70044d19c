"""Kept files against a list of their batches."""

import random
from operator import attrgetter
from pathlib import Path

import pytest
from support.pieces import encode_piece

from raftq.log.storage import small_file
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept import kept_format as formats
from raftq.log.storage.kept.files import KeptFiles

KEY = formats.PlacementKey(queue=7, partition=2, arrival=1)
GOLDEN = Path(__file__).parents[2] / "golden" / "storage"
TWO = [StoredBatch(5, 2, 40, 1_000, b"first"), StoredBatch(9, 1, 44, 2_000, b"second")]


class Bytes:
    """A file in memory."""

    def __init__(self, path, data):
        self.path, self.data = path, data

    def size(self):
        return len(self.data)

    def read(self, position, length):
        return self.data[position : position + length]

    def close(self):
        pass


def directory_of(pieces):
    """A file for each list of batches."""
    directory, checksums = {}, {}
    for number, batches in enumerate(pieces, 1):
        piece, data = encode_piece(KEY, batches, file=number, position=0)
        checksums[number], rows = formats.encode_rows([piece])
        directory[formats.file_name(number)] = data + rows
    manifest = formats.encode_manifest(formats.KeptManifest(complete_through=50, checksums=checksums))
    return directory | {formats.MANIFEST: small_file.encode(manifest)}


def opened(directory):
    return KeptFiles(list(directory), lambda name: Bytes(name, directory[name]))


def read(files, start=0, stop=1_000):
    return [each for part in files.slices(KEY, start, stop) for each in files.read(part)]


def test_the_bytes_of_a_file_and_its_manifest():
    stored = [bytes.fromhex((GOLDEN / f"kept_{name}.hex").read_text()) for name in ("file", "manifest")]
    assert list(directory_of([TWO]).values()) == stored


@pytest.mark.parametrize("seed", range(20))
def test_overlapping_pieces_read_as_one_list(seed):
    draw = random.Random(seed)
    every = [StoredBatch(3 * at, 3, at, at // 2, b"x" * draw.randint(1, 9)) for at in range(40)]
    spans = [every[at : at + draw.randint(1, 15)] for at in draw.sample(range(40), 6)]
    by_offset = attrgetter("base_offset")
    pieces = [sorted(draw.sample(span, draw.randint(1, len(span))), key=by_offset) for span in spans]
    files, stored = opened(directory_of(pieces)), sorted(set().union(*pieces), key=by_offset)
    present = {each.base_offset + at for each in stored for at in range(3)}
    for _ in range(30):
        start, stop = sorted(draw.sample(range(125), 2))
        assert read(files, start, stop) == [each for each in stored if start - 3 < each.base_offset < stop]
        missing, at = [], start
        while at < stop:
            gaps, at = files.gaps(KEY, at, stop)
            missing += [offset for gap in gaps for offset in range(*gap)]
        assert missing == [offset for offset in range(start, stop) if offset not in present]
        time = draw.randrange(22)
        since = (each.base_offset for each in stored if each.log_time >= time)
        assert files.first_since(KEY, time) == next(since, None)
        size = draw.randrange(60)
        if begin := files.begin_of_newest(KEY, 1_000, size):
            assert sum(len(each.data) for each in read(files, begin - 1)) > size


def test_every_flipped_byte_is_noticed_and_none_is_served():
    sound = directory_of([TWO])
    files = opened(sound)
    assert not files.problems
    assert not files.excluded
    assert files.manifest.complete_through >= 50
    for name, data in sound.items():
        for at in range(len(data)):
            files = opened(sound | {name: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]})
            for damage in filter(None, map(files.verify, files.pieces(KEY, 0, 1_000))):
                files.exclude(damage)
            assert files.problems or files.excluded
            assert all(each in TWO for each in read(files))
