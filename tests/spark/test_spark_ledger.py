"""A ledger is read whole, and what is none is refused."""

import pickle
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from pyarrow import parquet
from spark_replicas import build_author, ledger_rows, write_ledger

from raftq.client.ledger import header_line
from raftq.copies.stores.opening import open_s3
from raftq.errors import ConnectionFailed, InvalidArgument
from raftq.spark import ledger
from raftq.spark.ledger import read_ledgers


@pytest.fixture(autouse=True, params=[1, 1 << 20])
def _split_size(request, monkeypatch):
    monkeypatch.setattr(ledger, "SPLIT_BYTES", request.param)
    monkeypatch.setattr(ledger, "SPLIT_ROWS", request.param)


def read_ledger(path):
    return list(read_ledgers([path]).rows())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_lines_are_numbered_across_splits_and_later_rows_are_left_out(tmp_path, encoding):
    path = write_ledger(tmp_path / "ledger", ledger_rows(build_author(), 2))
    text = path.read_text()
    path.write_text(text + '{"queue": 7, "pa\n\n' + text, encoding)
    ledgers = read_ledgers([path])
    with path.open("a") as file:
        file.write(text)
    path.rename(tmp_path / "rotated")
    assert [row.offset for row in ledgers.rows()] == [0, 3, 0, 3]
    assert [note[:10] for note in ledgers.coverage(()).notes] == ["line 4 of "]


def test_a_ledger_is_read_with_unsigned_numbers_and_without_a_cut_line(tmp_path):
    rows = ledger_rows(build_author(), 2)
    path = write_ledger(tmp_path / "ledger", rows)
    with path.open("a") as file:
        file.write('{"queue": 7, "part')
    table = read_ledger(path)
    assert [row.offset for row in table] == [0, 3]
    assert [row.producer for row in table] == [-2, -2]
    assert table[0].chain == bytes.fromhex(rows[0]["chain"])

    columns = {name: [row[name] for row in rows] for name in rows[0]}
    columns["producer"] = pa.array(columns["producer"], pa.uint64())
    parquet.write_table(pa.table(columns), tmp_path / "ledger.parquet")
    assert read_ledger(tmp_path / "ledger.parquet") == table


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("", "first line"),
        ("{}\n", "first line"),
        ("no json\n", "line 1"),
        ('{"format": "raftq-ledger", "version": 9}\n', "another version"),
        ('{"format": "raftq-ledger", "version": 1}\nnonsense\n', "line 2"),
        ('{"format": "raftq-ledger", "version": 1}\n{"queue": 1}\n', "row 1"),
    ],
)
def test_a_malformed_or_missing_ledger_is_refused(tmp_path, lines, message):
    (tmp_path / "ledger").write_text(lines)
    with pytest.raises(InvalidArgument, match=message):
        read_ledger(tmp_path / "ledger")
    with pytest.raises(InvalidArgument, match="cannot be read"):
        read_ledger(tmp_path / "nowhere")


@pytest.mark.parametrize("count", [None, "n/a", float("nan"), float("inf"), -1, 1.5])
def test_a_row_that_could_not_be_checked_is_refused(tmp_path, count):
    (row,) = ledger_rows(build_author(), 1)
    with pytest.raises(InvalidArgument, match="no valid 'count'"):
        read_ledger(write_ledger(tmp_path / "ledger", [row | {"count": count}]))


def test_a_ledger_of_another_cluster_is_named(tmp_path):
    (tmp_path / "ledger").write_text(header_line(f"{7:032x}"))
    ledgers = read_ledgers([tmp_path / "ledger"])
    assert ledgers.coverage((8, 7)).conflicts == (), "its id before a recovery"
    assert "mixed clusters" in ledgers.coverage((8,)).conflicts[0]


def test_another_process_can_read_the_splits_of_a_ledger_in_s3(tmp_path, s3, monkeypatch):
    monkeypatch.setattr(ledger, "SPLIT_BYTES", 400)
    rows = [row | {"producer": 5} for row in ledger_rows(build_author(), 3)]
    expected = read_ledger(write_ledger(tmp_path / "a.jsonl", rows))
    parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet", row_group_size=2)
    for name in "a.jsonl", "a.parquet":
        open_s3(s3).write(name, (tmp_path / name).read_bytes())
        splits = pickle.loads(pickle.dumps(read_ledgers([f"{s3}/{name}"]).splits))
        assert [row for each in splits for row in each.rows(ledger.LedgerSummary())] == expected
    with pytest.raises(InvalidArgument, match="no such object"):
        read_ledgers([f"{s3}/absent"])


def test_a_ledger_in_s3_is_found_without_a_listing_and_not_blamed_for_an_outage(tmp_path, s3, s3_proxy, monkeypatch):
    path = write_ledger(tmp_path / "a.jsonl", ledger_rows(build_author(), 3))
    open_s3(s3).write("a.jsonl", Path(path).read_bytes())
    assert read_ledgers([f"{s3}/a.jsonl"]).splits
    assert [each for _, each in s3_proxy.requests if "?" in each] == []
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    s3_proxy.fault = lambda *_: (404, b"404 page not found")
    with pytest.raises(ConnectionFailed):
        read_ledgers([f"{s3}/a.jsonl"])


def test_a_partitioned_parquet_ledger_has_columns_in_its_paths(tmp_path):
    rows = [row | {"producer": 5} for row in ledger_rows(build_author(), 3)]
    root = tmp_path / "ledger.parquet"
    for place in root, root / "_temporary":
        parquet.write_to_dataset(pa.Table.from_pylist(rows), place, ["queue", "producer"])
    assert read_ledger(root) == read_ledger(write_ledger(tmp_path / "a.jsonl", rows))
