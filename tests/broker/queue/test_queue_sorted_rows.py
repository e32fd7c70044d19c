"""Pre-encoded rows behave like sorted lists, and give the bytes that encoding those lists would."""

from itertools import pairwise
from random import Random

import cbor2
import pytest

from raftq.broker.queue.ordering.ready_queue import WaitingSpans
from raftq.broker.queue.structures import packed_rows
from raftq.broker.queue.structures.chunks import SnapshotChunks, run
from raftq.broker.queue.structures.schedule import OffsetSchedule
from raftq.broker.queue.structures.spans import Attempt, MessageSpan, cut

# CBOR integers change their width at 24, 2**8, 2**16 and 2**32.
BASES = pytest.mark.parametrize("base", [0, 2**16 - 500, 2**32 - 500])


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 8)


def shuffled_ranges(draw, base):
    ranges = list(pairwise(sorted(draw.sample(range(base, base + 1_000), 400))))
    draw.shuffle(ranges)
    return ranges


@BASES
@pytest.mark.parametrize("epoch", [0, 2**32 - 200, 1_800_000_000_000_000])
def test_a_schedule_matches_a_sorted_list(base, epoch):
    draw, schedule, model = Random(base + epoch), OffsetSchedule(), []
    ranges = shuffled_ranges(draw, base)
    for at in range(0, len(ranges), 20):
        entries = [(epoch + draw.randrange(400), *each) for each in ranges[at : at + 20]]
        schedule.add(entries)
        model = sorted(model + entries)
        now, most = draw.choice(model)[0], draw.randrange(25)
        due = [entry[1:] for entry in model if entry[0] <= now][:most]
        assert schedule.pop_until(now, most) == sorted(due)
        del model[: len(due)]
        clear_at, rows = schedule.encoded()
        inline = b"".join(rows.inline(rows.parts))
        assert inline == cbor2.dumps(model)
        if draw.random() < 0.2:
            schedule = OffsetSchedule()
            stored = draw.choice([cbor2.loads(inline), SnapshotChunks(list(rows.parts))])
            run(schedule.restore(clear_at, stored))
        start = base + draw.randrange(1_000)
        inside = [entry for entry in model if entry[1] < start + 30 and start < entry[2]]
        assert sorted(schedule.overlapping(start, start + 30)) == inside
        assert list(schedule) == model
        assert schedule.waiting.count() == sum(stop - start for _, start, stop in model)


@BASES
@pytest.mark.parametrize("seed", range(5))
def test_waiting_spans_match_a_sorted_list(base, seed):
    draw, waiting, model = Random(seed), WaitingSpans(), []
    pasts = [(0, 0, ()), (0, 0, ()), (30, 1, (Attempt(1, 2, 3, 4, "nacked", "why"),))]
    spans = [MessageSpan(*each, *draw.choice(pasts)) for each in shuffled_ranges(draw, base)]
    for at in range(0, len(spans), 20):
        waiting.add(spans[at : at + 20])
        model = sorted(model + spans[at : at + 20])
        assert waiting.first() == model[0]
        count, taken = draw.randrange(1, 40), []
        offsets = [offset for span in model for offset in range(*span[:2])][:count]
        assert waiting.take(count, taken) == count - len(offsets)
        assert taken == cut(model, 0, offsets[-1] + 1)
        start = base + draw.randrange(1_000)
        stop = start + draw.choice([1, 5, 200])
        assert waiting.withdraw(start, stop) == cut(model, start, stop)
        assert b"".join(waiting.encoded().inline(())) == cbor2.dumps(model)
        assert list(waiting.tried(0, 1 << 64)) == [span for span in model if span.delivery_count]
