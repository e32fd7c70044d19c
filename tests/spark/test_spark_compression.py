"""Compressed batches in the tables: the same rows as plain ones, and no unpacking for headers alone."""

import sys

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_replicas import Author, read, rows, stored_columns, write_cluster

from raftq.errors import Corrupted, NotInstalled

BODIES = [b'{"order": %d, "state": "paid"}' % number for number in range(30)]
OTHERS = {"keys": [b"a", None, b"c"] * 10, "headers": [{"kind": "new"}] * 30, "times": 5}
STORED = {"size", "chain", "position", "payload_bytes", "checksum", "batches", "bytes"}
"""What differs by compression."""


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """The same messages, plain and compressed."""
    root = tmp_path_factory.mktemp("clusters")
    for name, codecs in (("plain", ("none", "none")), ("packed", ("lz4", "zstd"))):
        author = Author()
        author.publish(*({"bodies": BODIES, **OTHERS, "compression": codec} for codec in codecs))
        author.publish({"bodies": [b"x"], "compression": codecs[0]})
        write_cluster(root / name, author, nodes=1)
    return root


@pytest.mark.parametrize("table", ["entries", "batches", "messages"])
def test_tables_say_the_same_of_compressed_batches(clusters, table):
    columns = [name for name in stored_columns(table) if name not in STORED or table == "messages"]
    assert read(clusters / "packed", table, columns).equals(read(clusters / "plain", table, columns))
    for name in columns:
        alone = read(clusters / "packed", table, [name])
        if name != "checksum_ok":
            assert alone.equals(read(clusters / "plain", table, [name])), name


def test_payload_bytes_are_those_on_the_disk_whatever_else_is_asked(clusters):
    alone = rows(clusters / "packed", "batches", ["payload_bytes"])
    assert [size for size, _ in rows(clusters / "packed", "batches", ["payload_bytes", "digest"])] == (alone)
    plain = rows(clusters / "plain", "batches", ["payload_bytes"])
    assert [small < large for small, large in zip(alone, plain, strict=True)] == [True, True, False]


def test_headers_are_read_without_a_library(clusters, monkeypatch):
    for name in ("lz4.block", "raftq.base.batch.cramjam_lz4", "zstandard"):
        monkeypatch.setitem(sys.modules, name, None)
    columns = ["offset", "sequence", "key_hash", "time_us", "size"]
    assert len(rows(clusters / "packed", "messages", columns)) == 61
    assert set(rows(clusters / "packed", "batches", ["checksum_ok"])) == {True}
    with pytest.raises(NotInstalled, match="pip install"):
        rows(clusters / "packed", "messages", ["body"])


def test_a_batch_that_cannot_be_unpacked_is_told(tmp_path, monkeypatch):
    """Its bytes are what was written: only who wants its contents finds out."""
    author = Author()
    monkeypatch.setattr("raftq.base.batch.builder.compress", lambda _codec, _blobs: b"nonsense")
    author.publish({"bodies": BODIES, "compression": "zstd"})
    write_cluster(tmp_path, author, nodes=1)
    assert rows(tmp_path, "batches", ["count", "checksum_ok"]) == [(30, True)]
    with pytest.raises(Corrupted, match="unpacked"):
        rows(tmp_path, "messages", ["body"])
    [(digest, error)] = rows(tmp_path, "batches", ["digest", "error"], onError="row")
    assert digest is None
    assert "unpacked" in error
