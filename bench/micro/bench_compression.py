"""What compression costs for each batch of 64 KiB, and what it gains.

Messages are JSON events of 1 KiB with ids, times and some sentences of the project's own documents. Real
messages may do better or worse: measure yours. `python bench/micro/bench_compression.py` prints the
compression ratios.
"""

import json
from itertools import cycle
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base.batch import CODECS, Batch, encode, key_hash
from raftq.base.ids import PartitionNumber, QueueId

DOCUMENTS = Path(__file__).parents[2] / "docs"
BATCH_BYTES = 64 * 1024
KIB = 1024


def messages(size: int) -> list[bytes]:
    """A batch of events, none like another, each of `size` bytes."""
    text = " ".join(path.read_text(encoding="utf-8") for path in sorted(DOCUMENTS.rglob("*.md")))
    words = cycle(text.split())
    bodies = []
    for number in range(BATCH_BYTES // size):
        event = {
            "id": f"{key_hash(number.to_bytes(8, 'little')):016x}",
            "time": 1_760_000_000_000 + 37 * number,
            "state": ("new", "paid", "sent")[number % 3],
            "note": " ".join(next(words) for _ in range(size // 6)),
        }
        bodies.append(json.dumps(event, ensure_ascii=False).encode()[:size].ljust(size))
    return bodies


def pack(bodies: list[bytes], codec: str) -> bytes:
    return encode(bodies, queue=QueueId(1), partition=PartitionNumber(0), compression=codec)


@pytest.mark.parametrize(("codec", "budget"), [("lz4", 100_000), ("zstd", 400_000)], ids=["lz4", "zstd"])
def test_compress(benchmark: BenchmarkFixture, codec: str, budget: int) -> None:
    benchmark.extra_info.update(budget_ns=budget, units=1)
    benchmark(pack, messages(KIB), codec)


@pytest.mark.parametrize(("codec", "budget"), [("lz4", 50_000), ("zstd", 100_000)], ids=["lz4", "zstd"])
def test_uncompress(benchmark: BenchmarkFixture, codec: str, budget: int) -> None:
    data = pack(messages(KIB), codec)
    benchmark.extra_info.update(budget_ns=budget, units=1)
    benchmark(lambda: Batch(data).bodies())


def main() -> None:
    for size in (100, KIB):
        bodies = messages(size)
        plain = len(pack(bodies, "none"))
        for codec in CODECS:
            print(f"{size:5} B, {codec}: {len(pack(bodies, codec)) / plain:4.0%} of the bytes")


if __name__ == "__main__":
    main()
