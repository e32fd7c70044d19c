"""A change that a proxy delivers after the client has repeated it does not undo the program's next call."""

import asyncio

import pytest
from support.late_requests import hold_first_request
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.base.limits import KIB
from raftq.base.wire import arrival
from raftq.base.wire import operations as ops
from raftq.broker.server.listener import ClientConnection
from raftq.errors import InvalidArgument
from raftq.sim.environment.slow_link import SimSlowLink


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def subscribe_anew(client):
    await client.unsubscribe("q", "billing")
    await client.subscribe("q", "billing")


async def pause_and_resume(client):
    await client.pause_queue("q")
    await client.resume_queue("q")


@pytest.mark.parametrize("is_cut", [False, True], ids=["silent", "cut"])
@pytest.mark.parametrize(
    ("operation", "calls"), [(b"unsubscribe", subscribe_anew), (b"update_queue", pause_and_resume)]
)
def test_a_change_that_is_held_until_after_the_next_call_does_nothing(world, monkeypatch, operation, calls, is_cut):
    deliver = hold_first_request(monkeypatch, operation, is_cut=is_cut)

    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "billing")
        await calls(client)
        await client.send("q", b"after")
        deliver()
        await asyncio.sleep(3)
        found = await client.describe_queue("q")
        assert {name: counts.ready for name, counts in found.subscriptions.items()} == {"default": 1, "billing": 1}
        assert not found.config.get("paused")

    world.carry_out(scenario)


def test_a_late_commit_does_not_bring_back_a_dropped_cursor(world, monkeypatch):
    deliver = hold_first_request(monkeypatch, b"commit_cursor")

    async def scenario(client):
        await client.create_queue("q", retain="log")
        await client.send("q", b"first")
        async with client.reader("q", cursor="c") as reader:
            await anext(reader)
            await reader.commit()
        await client.drop_cursor("q", "c")
        deliver()
        await asyncio.sleep(3)
        assert await client.cursors("q") == {}

    world.carry_out(scenario)


def test_a_late_request_does_not_bring_back_a_revoked_token(monkeypatch):
    async def scenario(client):
        token = await client.create_token("admin")
        await client.revoke_token(token.id)
        deliver()
        await asyncio.sleep(3)
        assert await client.list_tokens("admin") == []

    with SecuredWorld() as world:
        deliver = hold_first_request(monkeypatch, b"create_token")
        world.call(scenario)


def test_a_late_request_does_not_bring_back_a_former_password(monkeypatch):
    async def rotate(client):
        await client.set_password("anna", "the leaked password")
        await client.set_password("anna", "the current password")
        deliver()
        await asyncio.sleep(3)

    with SecuredWorld() as world:
        world.add_user("anna")
        deliver = hold_first_request(monkeypatch, b"set_password")
        world.call(rotate)
        assert world.call(lambda client: client.list_queues(), "anna", password="the current password") == []


UNTIMED = {
    "it changes nothing": {"backup_users", "what_if"},
    "no call undoes it": {"cancel", "revoke_token", "raise_level", "raise_floor"},
    "it is not repeated blindly": {"replace_node"},
    "it is a step of a join, a move or a restore": {
        *("join_node", "invite_shard", "prepare_shard", "restore_records"),
        *("begin_export", "begin_import", "configure_import", "end_move"),
    },
}


def test_every_audited_operation_has_a_time_or_a_reason_to_lack_one():
    audited = {
        name
        for name, operation in ops.OPERATIONS.items()
        if operation.permission != "node" and operation.audit_rule in {"always", "rate-limited"}
    }
    assert audited - arrival.CHANGES == set().union(*UNTIMED.values())


def test_a_change_waits_only_once_behind_its_clients_upload():
    """Method: a producer's window takes 20 s on the link, and the timeout is 30 s."""

    async def scenario(client):
        await client.create_queue("q")
        async with client.producer("q") as producer:
            for _ in range(120):
                await producer.submit(bytes(100_000))
            await asyncio.sleep(10)
            assert (await client.pause_queue("q")).config["paused"]

    with ServerCluster("n1") as world:
        link = SimSlowLink(delay_us=500, bytes_per_second=200_000, buffer_bytes=256 * KIB)
        world.fabric.lines["client", "n1"] = link
        world.carry_out(scenario)


def test_a_change_passes_a_path_that_has_become_slow(world, monkeypatch):
    dispatch = ClientConnection._dispatch

    def delay(connection, frame, read_at):
        if b"update_queue" in bytes(frame.body):
            kept = frame._replace(body=memoryview(bytes(frame.body)))
            asyncio.get_running_loop().call_later(3, lambda: dispatch(connection, kept, connection._monotonic()))
        else:
            dispatch(connection, frame, read_at)

    monkeypatch.setattr(ClientConnection, "_dispatch", delay)

    async def scenario(client):
        await client.create_queue("q")
        assert (await client.pause_queue("q")).config["paused"]

    world.carry_out(scenario)


def test_a_change_passes_an_old_connection(world, monkeypatch):
    monkeypatch.setattr("raftq.client.transport.timely_changes._TRUSTED_SECONDS", 1.0)

    async def scenario(client):
        await client.create_queue("q")
        await asyncio.sleep(2)
        assert (await client.pause_queue("q")).config["paused"]

    world.carry_out(scenario)


def test_a_time_that_is_no_integer_is_refused(world):
    async def scenario(client):
        request = ops.Call({"arrive_by": "soon", **ops.STATUS()})
        with pytest.raises(InvalidArgument, match="arrive_by must be an integer"):
            await client._call(request)

    world.carry_out(scenario)
