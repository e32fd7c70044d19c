"""A replica that was recovered from gaps in its log passes the audits, and a ledger shows what it lost."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import violations
from support.server_offline import rows, save
from support.server_world import ServerCluster
from support.stopped_cluster import find_body, force

from raftq.errors import OffsetOutOfRange
from raftq.log.host.tuning import Tuning
from raftq.log.storage.disk_space import Sizes
from raftq.past.verify import verify
from raftq.spark.run import audit_with

TUNING = Tuning(snapshot_entries=40, sizes=Sizes(segment_bytes_first=64 * 1024))
ORDERS = [b"order %02d" % number for number in range(60)]


async def send_orders(client):
    await client.create_queue("orders")
    for body in ORDERS:
        await client.send("orders", body)


def test_only_the_lost_and_the_dropped_messages_are_reported(tmp_path):
    data, ledger = tmp_path / "data", tmp_path / "ledger"
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(send_orders, ledger=ledger)
        world.run(1)
        world.kill("n1")
        disk = world.machines["n1"].disk
        for number in 5, 58:
            path, position = find_body(disk, ORDERS[number])
            disk.zero(path, position, position + 8)
        force(world, "n1", accepts_loss=True)
        world.start()
        world.leader(1)
        world.run(1)
        save(world, data)
    assert verify([data]).verdict(allow_partial=False) == "passed"
    with pytest.raises(OffsetOutOfRange, match=r"offsets 5 to 5 .* were lost"):
        rows(data, "messages", ["offset"])
    assert rows(data, "messages", ["offset"], onError="row") == [(each,) for each in range(58) if each != 5]
    assert violations(audit_with(None, data)) == []
    found = violations(audit_with(None, data, ledger=ledger))
    expected = [("acknowledged", offset) for offset in (5, 58, 59)] + [("offsets", 58)]
    assert sorted((each.audit, each.offset) for each in found) == expected
