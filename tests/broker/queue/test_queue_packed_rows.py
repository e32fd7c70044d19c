"""`PackedRows` against a sorted list."""

import random
from struct import pack

import pytest

from raftq.broker.queue.structures import packed_rows
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.packed_rows import PackedRows, Row


def _row(key: int, generator: random.Random) -> Row:
    numbers = pack(">H", key) + generator.randbytes(generator.choice((0, 3, 9)))
    return numbers, generator.choice((b"", b"timeout", b"job %d" % key, b"%d" % key * 9_000))


@pytest.mark.parametrize("chunk_rows", [3, 40])
def test_matches_a_sorted_list(chunk_rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", chunk_rows)
    generator, rows, model = random.Random(chunk_rows), PackedRows(2), dict[int, Row]()
    for step in range(250):
        low, high = sorted(pack(">H", generator.randrange(600)) for _ in range(2))
        count, before, copy = (
            generator.choice((1, 1, 3, 40)),
            sorted(model.values()),
            None if step % 25 else rows.copy(),
        )
        if generator.random() < (0.7 if step < 150 else 0.2):
            keys = [key for key in generator.sample(range(600), count) if key not in model]
            model.update({key: _row(key, generator) for key in keys})
            rows.add(model[key] for key in keys)
        elif step % 2:
            keys = generator.sample(sorted(model), min(count, len(model)))
            rows.discard([model.pop(key) for key in keys])
        else:
            expected = [row for row in before if low <= row[0] < high][:count]
            assert rows.remove(count, low, high) == expected
            model = {key: row for key, row in model.items() if row not in expected}
        after = sorted(model.values())
        assert len(rows) == len(after)
        assert not after or rows.first() == after[0]
        if generator.random() < 0.5 and step % 25:
            continue  # Leave the changes buffered.
        keys = sorted(generator.sample(range(600), 60))
        found = rows.find(pack(">H", key) for key in keys)
        assert found == [model[key] for key in keys if key in model]
        assert list(rows.since(low)) == [row for row in after if row[0] >= low]
        assert rows.before(low) == max((row for row in after if row[0] < low), default=None)
        if step % 25 == 0:
            assert list(copy) == before
            restored, rebuilt = PackedRows(2), PackedRows(2)
            run(restored.restore(rows.encoded(iter)))
            rebuilt.add(after)
            assert list(restored.encoded(iter).parts) == list(rows.encoded(iter).parts)
            assert rebuilt.digest == rows.digest
            assert (copy.digest == rows.digest) == (before == after)
            rows = restored


def test_a_change_packs_a_bounded_number_of_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    rows, generator, packed = PackedRows(8), random.Random(1), list[int]()
    rows.add((pack(">Q", 2 * key), b"") for key in range(20_000))
    original = packed_rows._pack
    monkeypatch.setattr(packed_rows, "_pack", lambda some, texts: packed.append(len(some)) or original(some, texts))
    for key in generator.sample(range(20_000), 3_000):
        before = len(packed)
        rows.add([(pack(">Q", 2 * key + 1), b"")])
        assert rows.digest
        assert sum(packed[before:]) <= 3 * packed_rows.CHUNK_ROWS
    assert 0 < sum(packed) <= 10 * 3_000


def test_a_key_that_straddles_two_removed_keys_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 600)
    rows = PackedRows(2)
    rows.add((pack(">H", key), b"") for key in range(1_800))
    # All three are in the second chunk, whose removed keys are then the bytes 3 4 3 5.
    rows.discard([(b"\3\4", b""), (b"\3\5", b"")])
    assert rows.find([b"\3\4", b"\3\5", b"\4\3"]) == [(b"\4\3", b"")]
