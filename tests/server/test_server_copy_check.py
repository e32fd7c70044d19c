"""The checker of copies rejects a queue that breaks one of its rules."""

import pytest
from backup_world import run
from promotion_world import send
from server_world import World

from raftq.sim.checks.copies import CopyCheck, Expected, Record
from raftq.sim.checks.replication import ViolationError

SETTLED, READY = Record(0, 0, b"k", b"settled"), Record(0, 1, b"k", b"ready")
LOG = {"retain": "log"}


@pytest.mark.parametrize(
    ("options", "expected", "problem"),
    [
        ({}, Expected(owed={READY}, settled={SETTLED}, least_ends={0: 2}, configs=[{}]), None),
        ({}, Expected(configs=[{"fair": True}]), "has the options"),
        ({}, Expected(least_ends={0: 3}), "ends at offset 2"),
        ({}, Expected(least_ends={0: 0}, most_ends={0: 1}), "ends at offset 2"),
        ({}, Expected(least_ends={1: 1}), "partition 1 .* ends at offset 0"),
        ({}, Expected(owed={SETTLED}), "a subscription lacks .*settled"),
        ({}, Expected(settled={READY}), "which it had settled"),
        ({}, Expected(not_due={READY}), "before it was due"),
        ({}, Expected(dead={SETTLED}), "dead letters lacks"),
        (LOG, Expected(trimmed={0: 1}), None),
        (LOG, Expected(trimmed={0: 0}), "was trimmed only to 0"),
    ],
)
def test_a_broken_rule_is_a_violation(options, expected, problem):
    async def check(client):
        await client.create_queue("q", **options)
        committed = await send(client, "q", SETTLED[2:], READY[2:])
        await client.ack(await client.receive("q", wait=5))
        if options:
            await client.trim("q", before=1)
        copy = CopyCheck(client, "q", committed, expected=expected)
        if problem is None:
            await copy.check(consumes=True)
            assert copy.delivered == [READY]
        else:
            with pytest.raises(ViolationError, match=problem):
                await copy.check(consumes=True)

    with World("n1") as world:
        run(world, check)
