"""A client with `ledger=` records what was acknowledged to it."""

import asyncio

import pytest

import raftq
from raftq.client.ledger import LedgerReader
from raftq.embedded import Cluster
from raftq.embedded.ledger_file import digest_of, read_ledger


def test_clients_share_a_ledger_and_survive_its_faults(tmp_path):
    path = tmp_path / "ledger.jsonl"

    def blocking(url):
        with raftq.Client(url, ledger=str(path)) as client:
            client.send("orders", b"blocking")

    async def main():
        async with Cluster(1, data=tmp_path / "data") as cluster, raftq.AsyncClient(cluster.url, ledger=path) as client:
            await client.create_queue("orders")
            assert list(read_ledger(path)) == []
            await client.send_many("orders", [b"a", b"b"])
            async with client.transaction() as transaction:
                await transaction.send("orders", b"c")
            await asyncio.to_thread(blocking, cluster.url)
            assert path.read_text().count("raftq-ledger") == 1
            path.write_text(path.read_text() + '{"queue": 1, "par')
            await client.send("orders", b"after a torn line")
            await client.send("orders", b"no promise", acks="leader")
            aside = path.rename(tmp_path / "aside")
            path.mkdir()
            await client.send("orders", b"cannot be recorded")
            path.rmdir()
            aside.rename(path)
            await client.send("orders", b"last")
            return (await client.status())["cluster"]

    cluster = asyncio.run(main())
    reader = LedgerReader(path)
    expected = {0: b"ab", 2: b"c", 3: b"blocking", 4: b"after a torn line", 7: b"last"}
    assert [(row["base_offset"], row["digest"]) for row in reader] == [
        (offset, digest_of([bodies])) for offset, bodies in expected.items()
    ]
    assert (reader.clusters, reader.torn_lines, reader.has_gaps) == ({cluster}, [5], True)


@pytest.mark.parametrize("name", ["notes.txt", "missing/ledger", "."])
def test_an_unusable_path_is_refused_at_once(tmp_path, name):
    (tmp_path / "notes.txt").write_text("keep\n")
    with pytest.raises(raftq.InvalidArgument, match="ledger"):
        raftq.AsyncClient("raftq://127.0.0.1:1", ledger=tmp_path / name)
    assert (tmp_path / "notes.txt").read_text() == "keep\n"
