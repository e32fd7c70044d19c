"""Sessions keep working in their own group while their partitions move to others."""

import pytest
from relay_world import Caller, fenced, move
from support import server_moves
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster, Session, bodies_of, read_bodies

from raftq.base.wire import leases, requests
from raftq.base.wire.errors import Moved
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.moving.guests import guest_id, origin_of
from raftq.errors import AccessDenied, Busy, QueueNotFound, SessionExpired, TransactionAborted

SECOND = 1_000_000
WATCH = {"notify_only": True, "wait_us": 20 * SECOND}


@pytest.fixture
def caller(client, world):
    yield Caller(client, "q", visibility_timeout=600)
    world.run(0.1)  # A follower lists a deleted queue until the next heartbeat.
    wire = world.connect()
    for queue in reversed(wire.control(do="list_queues")["queues"]):
        wire.control(do="delete_queue", name=queue["name"], force=True)
    wire.transport.abort()


def output_of(caller):
    name = caller.queue["name"]
    return caller.wire.create(f"{name}-out", partitions=4, colocate_with=name)


def travel(caller, route):
    if route == "cancelled":
        with caller.fenced(cancel=True):
            return
    groups = {"away": [caller.other], "onward": [caller.other, caller.third]}
    for group in groups.get(route, [caller.other, caller.home]):
        caller.move(group)


routes = pytest.mark.parametrize("route", ["away", "onward", "back", "cancelled"])


# --- Settling -----------------------------------------------------------------------------------


@routes
def test_an_ack_reaches_both_partitions_once(caller, route):
    held = caller.hold_both()
    travel(caller, route)
    assert caller.settle(held, requests.EXTEND, time_us=900 * SECOND) == ()
    assert caller.settle(held) == ()
    assert caller.again().settle(held) == ()
    assert caller.counts() == (0, 0)
    assert sorted(caller.settle(held)) == sorted(held.items())


def test_the_retry_of_a_relayed_ack_follows_further_moves(caller, world):
    held = caller.hold_both()
    caller.move(caller.other)
    assert caller.settle(held) == ()
    for group in caller.third, caller.home:
        caller.move(group)
        caller.reconnect(world.connect("n2"))
        assert caller.again().settle(held) == ()


@pytest.mark.parametrize("cancel", [False, True])
def test_an_ack_waits_out_a_fence_or_is_repeated(caller, world, cancel):
    held = caller.hold_both()
    with caller.fenced(cancel=cancel):
        with pytest.raises(Busy) as refused:
            caller.settle(held)
        assert refused.value.outcome == "unknown"
        heard = caller.again().ask_settle(held)
        world.run(0.1)
        assert not heard
    assert caller.stale(heard) == ()
    assert caller.counts() == (0, 0)


@pytest.mark.parametrize("cancel", [False, True])
def test_commands_that_an_attach_overtakes_at_a_fence_are_retried(caller, world, cancel):
    """Clients replace their session, and lose its deliveries, after two SessionExpired."""
    caller.publish(b"acked", b"committed", b"received")
    acked, committed = caller.receive(max_messages=1), caller.receive(max_messages=1)

    def ask():
        received = caller.ask_receive()
        return caller.ask_settle(acked), caller.ask_commit(committed), received

    with caller.fenced(cancel=cancel):
        waiting = ask()
        world.run(0.1)
        caller.reconnect(caller.wire)
        for heard in waiting:
            with pytest.raises(Busy):
                caller.wire.reply(heard)
    caller.session.number -= len(waiting)
    settled, commit, received = ask()
    assert caller.stale(settled) == ()
    caller.committed(commit)
    assert bodies_of(caller.wire.delivered(received)) == [b"received"]
    assert caller.counts() == (0, 1)


def test_an_old_connection_cannot_use_the_guest(caller, world):
    held = caller.hold_both()
    caller.move(caller.other)
    caller.reconnect(world.connect("n2"))
    assert caller.settle(held, requests.EXTEND, time_us=900 * SECOND) == ()
    with pytest.raises(SessionExpired):
        caller.settle(held, attachment=0)
    with pytest.raises(SessionExpired):
        caller.receive(attachment=0)
    with pytest.raises(SessionExpired):
        caller.commit(held, attachment=0)


def test_the_ack_of_a_deleted_queue_is_stale(caller):
    held = caller.hold_both()
    caller.move(caller.other)
    caller.wire.control(do="delete_queue", name=caller.queue["name"], force=True)
    assert sorted(caller.settle(held)) == sorted(held.items())


def test_an_exported_queue_names_its_destination(caller, world):
    held, queue, control = caller.hold_both(), caller.queue, caller.wire.control
    row = control(do="begin_export", name=queue["name"], id=queue["id"], note="west")["move"]
    world.run(0.5)
    for part in row["parts"]:
        where = {"queue": queue["id"], "partition": part["partition"]}
        control(do="fence_partition", group=part["source"], move=row["move"], **where)
    control(do="end_move", move=row["move"], switch=True)
    world.run(0.5)
    for request in (caller.settle, caller.commit, lambda _: caller.receive()):
        with pytest.raises(QueueNotFound, match="moved to west"):
            request(held)


# --- Disconnecting ------------------------------------------------------------------------------


@routes
def test_a_disconnect_requeues_what_guests_hold(caller, world, route):
    caller.hold_both()
    travel(caller, route)
    caller.wire.transport.abort()
    world.until(lambda: caller.counts() == (2, 0))


@pytest.mark.parametrize("cancel", [False, True])
def test_a_disconnect_during_a_fence_requeues_after_it(caller, world, cancel):
    caller.hold_both()
    with caller.fenced(world.connect("n2"), cancel=cancel):
        caller.wire.transport.abort()
        world.run(5)
    world.until(lambda: caller.counts() == (2, 0))


def test_a_reattached_session_keeps_its_guests_until_it_is_closed(caller, world):
    caller.hold_both()
    caller.move(caller.other)
    first, session = caller.wire, caller.session
    caller.reconnect(world.connect("n2"))
    first.transport.abort()
    world.run(5)
    assert caller.counts() == (0, 2)
    caller.wire.control(do="close_session", group=session.group, session=session.id, attachment=1)
    assert caller.counts() == (2, 0)


def test_a_session_outlives_its_idle_time_while_a_guest_may_hold_messages(monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.administration.tick.SESSION_EXPIRES_US", 5 * SECOND)
    monkeypatch.setattr("raftq.broker.queue.state.group.SESSION_EXPIRES_US", 5 * SECOND)
    with ServerCluster("n1", groups=3) as world:
        caller = Caller(world.connect(), "q", visibility_timeout=600)
        caller.publish(b"slow")
        held = caller.receive()
        caller.move(caller.other)
        world.run(12)
        assert caller.settle(held) == ()


# --- Transactions -------------------------------------------------------------------------------


@pytest.mark.soak_cases(
    "before-back", "before-cancelled", "between-away", "between-onward", "after-onward", "after-back"
)
@routes
@pytest.mark.parametrize("first_attempt", ["before", "between", "after"])
def test_a_commit_is_applied_once(caller, route, first_attempt):
    output = (output_of(caller), caller.moving)
    if first_attempt == "between":
        caller.move(caller.third)
    caller.publish(b"in")
    held = caller.receive()
    if first_attempt == "after":
        travel(caller, route)
    first = caller.commit(held, output)
    if first_attempt != "after":
        travel(caller, route)
    assert caller.again().commit(held, output).batches == first.batches
    assert read_bodies(caller.wire.read(output[0], partition=caller.moving)) == [b"out"]
    assert caller.counts() == (0, 0)


def test_a_commit_waits_out_a_fence_and_names_its_group(caller, world):
    output = (output_of(caller), caller.moving)
    caller.reconnect(world.connect("n2"))
    with caller.fenced():
        heard = caller.ask_commit(None, output)
    assert caller.committed(heard).group == caller.other
    assert caller.again().commit(None, output).group == caller.other


def test_a_separated_transaction_is_aborted_for_good(caller):
    output = output_of(caller)
    outputs = [(output, caller.moving), (output, caller.staying)]
    held = caller.hold_both()
    caller.move(caller.other)
    with pytest.raises(TransactionAborted, match="a move"):
        caller.commit(held, *outputs)
    assert caller.counts() == (2, 0)
    with pytest.raises(TransactionAborted):
        caller.commit(None, *outputs)
    caller.move(caller.home)
    with pytest.raises(TransactionAborted):
        caller.again().commit(None, *outputs)
    assert len(caller.commit(None, *outputs).batches) == 2


@pytest.mark.parametrize("by_guest", [False, True])
def test_a_transaction_that_was_applied_before_its_separation_is_not_aborted(caller, by_guest):
    outputs = [(caller.queue, caller.moving), (caller.queue, caller.staying)]
    for partition in (caller.moving, caller.staying) if by_guest else ():
        move(caller.wire, caller.queue, caller.third, partition)
    first = caller.commit(None, *outputs)
    caller.move(caller.other)
    assert caller.again().commit(None, *outputs).batches == first.batches


def test_a_transaction_tells_deliveries_of_one_id_apart(caller):
    wire = caller.wire
    caller.move(caller.other)
    machines = [wire.world.group(wire.world.leader(g), g).machine for g in (caller.home, caller.other)]
    # Use up ids in the group that is behind, until both groups are at the same one.
    while (ids := [each._state.shared.next_delivery for each in machines])[0] != ids[1]:
        caller.publish(b"filler", partition=caller.staying if ids[0] < ids[1] else caller.moving)
        caller.settle(caller.receive())
    caller.publish(b"moving")
    caller.publish(b"staying", partition=caller.staying)
    first, second = caller.receive(), caller.receive()
    held = requests.Delivered(first.deliveries + second.deliveries, ())
    assert len({each.delivery for each in held.deliveries}) == 1
    caller.move(caller.home)
    caller.commit(held)
    assert caller.counts() == (0, 0)


def test_a_transaction_receives_more_through_a_group_that_is_not_the_home(caller, world):
    async def scenario(client):
        held = await client.receive("q")
        await server_moves.move(client, "q", caller.moving, caller.third)
        await client._router.locate("q", 10)
        async with client.transaction() as transaction:
            await transaction.ack(held)
            more = await transaction.receive("q", wait=1)
            await transaction.ack(more)
            await transaction.send("q", b"out")
        assert [each.body for each in held + more] == [b"a", b"b"]
        assert transaction.receipts[0].group == caller.third

    caller.move(caller.other)
    caller.publish(b"a", b"b")
    world.carry_out(scenario)
    assert caller.counts() == (1, 0)


# --- Receiving ----------------------------------------------------------------------------------


def test_the_routes_have_the_present_groups_and_count_the_moves(caller):
    caller.move(caller.other)
    for name in caller.queue["name"], output_of(caller)["name"]:
        (queue,) = caller.wire.control(do="metadata", queue=name, fresh=True)["queues"]
        assert queue["partitions"][caller.moving] == {"partition": caller.moving, "group": caller.other}
        assert queue["placement"] == 1


@routes
def test_a_receive_that_names_its_partitions_follows_them(caller, route):
    travel(caller, route)
    caller.publish(b"a", b"b")
    held = caller.receive()
    assert bodies_of(held) == [b"a", b"b"]
    assert caller.settle(held) == ()


@pytest.mark.soak_cases("0-onward", "1-back", "1-cancelled")
@routes
@pytest.mark.parametrize("placement", [0, 1])
def test_the_retry_of_a_receive_gets_its_deliveries(caller, route, placement):
    for _ in range(placement):
        far = next(at for at in range(4) if at not in (caller.moving, caller.staying))
        move(caller.wire, caller.queue, caller.home, far)
    caller.publish(b"moving")
    caller.publish(b"staying", partition=caller.staying)
    assert caller.bodies(placement=placement) == [b"moving", b"staying"]
    caller.publish(b"later")
    travel(caller, route)
    assert caller.again().bodies(placement=placement) == [b"moving", b"staying"]


def test_the_retry_of_a_relayed_receive_gets_its_deliveries(caller, world):
    caller.move(caller.other)
    caller.publish(b"first")
    assert caller.bodies() == [b"first"]
    caller.publish(b"later", partition=caller.staying)
    for group in caller.third, caller.home:
        caller.move(group)
        caller.reconnect(world.connect("n3"))
        assert caller.again().bodies() == [b"first"]


def test_an_outdated_placement_is_refused(caller):
    caller.move(caller.other)
    caller.move(caller.third)
    for changes in {}, WATCH:
        for placement in 0, 1:
            with pytest.raises(Moved):
                caller.receive(placement=placement, **changes)
    caller.publish(b"elsewhere")
    assert caller.bodies(placement=2) == []


def test_a_move_ends_waiting_receives_and_a_watch_then_covers_the_new_group(caller, world):
    wire, queue = caller.wire, caller.queue
    for group in caller.other, caller.third:
        waiting = [caller.ask_receive(**each) for each in (WATCH, {"wait_us": 20 * SECOND})]
        caller.move(group)
        for heard in waiting:
            with pytest.raises(Moved):
                wire.reply(heard, seconds=1)
    watch = caller.ask_receive(**WATCH)
    foreign = next(at for at, each in enumerate(queue["partitions"]) if each["group"] == caller.third)
    caller.publish(b"of another partition", partition=foreign)
    world.run(0.5)
    assert not watch
    caller.publish(b"news")
    assert wire.delivered(watch, seconds=1) == FrameKind.READY
    assert caller.bodies() == [b"news"]
    credit = caller.ask_receive(wait_us=20 * SECOND)
    world.run(0.5)
    caller.publish(b"more")
    assert bodies_of(wire.delivered(credit, seconds=1)) == [b"more"]


def test_credit_of_the_new_groups_own_clients_does_not_hold_up_a_relayed_watch(caller, world):
    wire, queue = caller.wire, caller.queue
    caller.move(caller.other)
    own = tuple(at for at, each in enumerate(queue["partitions"]) if each["group"] == caller.other)
    credit = wire.ask_receive(wire.open_session(caller.other), queue, wait_us=20 * SECOND, partitions=own, placement=1)
    watch = caller.ask_receive(**WATCH)
    world.run(0.1)
    caller.publish(b"news")
    assert wire.delivered(watch, seconds=1) == FrameKind.READY
    assert not credit


def test_a_cancelled_watch_ends_in_every_group(caller, world):
    def watches():
        handlers = [node.receive_handler for node in world.nodes.values()]
        found = [each for handler in handlers for each in handler.dispatcher.subscriptions()]
        return sum(len(each.watches) for each in found if each.queue == caller.queue["id"])

    caller.move(caller.other)
    caller.ask_receive(**WATCH)
    world.until(lambda: watches() == 2)
    caller.wire.transport.abort()
    world.until(lambda: watches() == 0, 1)


def test_a_receive_waits_out_a_short_fence_and_serves_the_rest_during_a_long_one(caller):
    caller.publish(b"first")
    with caller.fenced():
        heard = caller.ask_receive()
    assert bodies_of(caller.wire.delivered(heard)) == [b"first"]
    caller.other = caller.third
    with caller.fenced():
        caller.publish(b"staying", partition=caller.staying)
        assert caller.bodies() == [b"staying"]
        assert caller.bodies(seconds=0.1) == []


def test_a_group_without_partitions_creates_the_subscription_elsewhere(caller):
    for partition in caller.moving, caller.staying:
        caller.publish(b"%d" % partition, partition=partition)
    caller.move(caller.other)
    move(caller.wire, caller.queue, caller.third, caller.staying)
    found = caller.bodies(subscription="new") + caller.bodies(subscription="new")
    assert sorted(found) == [b"%d" % caller.moving, b"%d" % caller.staying]


# --- Leases -------------------------------------------------------------------------------------


def lease_call(caller, do, group, **fields):
    of = {"group": group, "queue": caller.queue["id"], "subscription": "default"}
    return caller.wire.try_control(do=do, **of, **fields)


def lease(caller, group, request_id, **fields):
    reply = lease_call(caller, "lease", group, max_messages=10, request_id=request_id, **fields)
    return [handle for handle, _ in leases.ROW.iter_unpack(reply["leases"])]


@pytest.mark.parametrize(
    ("route", "through"),
    [("away", "home"), ("away", "other"), ("onward", "other"), ("back", "other"), ("cancelled", "home")],
)
def test_any_group_settles_a_moved_lease(caller, route, through):
    caller.publish(b"moving")
    caller.publish(b"staying", partition=caller.staying)
    handles = lease(caller, caller.home, "r")
    travel(caller, route)
    placement = caller.wire.control(do="metadata", queue="q", fresh=True)["queues"][0].get("placement")
    again = lease(caller, caller.home, "r", placement=placement)
    assert again
    assert set(again) <= set(handles)
    forged = handles[0][:-1] + bytes([handles[0][-1] ^ 1])
    rows = b"".join(leases.ROW.pack(each, leases.ACK) for each in (forged, *handles))
    reply = lease_call(caller, "settle_leases", getattr(caller, through), leases=rows)
    assert reply["results"] == ["invalid", "ok", "ok"]
    assert caller.counts() == (0, 0)


def test_a_former_group_refuses_a_lease_and_relays_a_purge(caller, client):
    caller.queue = queue = client.create("leased-alone", visibility_timeout=600)
    home = queue["partitions"][0]["group"]
    client.publish(queue, [b"a", b"b"])
    for group in home % 3 + 1, (home + 1) % 3 + 1:
        move(client, queue, group)
    for former, placement in (home, None), (home % 3 + 1, 1):
        with pytest.raises(Moved):
            lease(caller, former, "r", placement=placement)
    assert len(lease(caller, (home + 1) % 3 + 1, "r", placement=2)) == 2
    assert lease_call(caller, "purge_leases", home) == {"purged": 2, "found": 2}


def test_a_lease_at_a_long_fence_does_not_report_an_empty_queue(caller, client):
    caller.queue = queue = client.create("fenced-alone")
    home = queue["partitions"][0]["group"]
    client.publish(queue, [b"a"])
    with fenced(client, queue, home % 3 + 1), pytest.raises(Busy):
        lease(caller, home, "r")


def test_a_client_that_polls_every_group_gets_a_lease_once(caller):
    caller.move(caller.other)
    caller.publish(b"a")
    assert sum(len(lease(caller, group, "r", placement=1)) for group in (1, 2, 3)) == 1


# --- Access -------------------------------------------------------------------------------------


def test_guests_and_their_deliveries_belong_to_the_sessions_user():
    with SecuredWorld() as world:
        for name in "ann", "bob":
            world.add_user(name, receive="*", send="*", manage="*")
        admin, ann = world.login(), Caller(world.login("ann"), "q", visibility_timeout=600)
        bob = Caller(world.login("bob", "n2"), "q", visibility_timeout=600)
        before = ann.hold_both()
        ann.move(ann.other, admin)
        ann.publish(b"a", b"b")
        after = ann.receive(max_messages=1)
        origin = origin_of(world.nodes["n1"].identity.cluster, ann.home)
        guest = guest_id(origin, ann.session.id, ann.queue["id"], ann.moving)
        for request in (
            lambda: bob.settle(after),
            lambda: bob.commit(after),
            lambda: bob.settle(after, group=ann.other, session=guest),
            lambda: bob.wire.receive(Session(ann.other, guest, 0), ann.queue, placement=1),
        ):
            with pytest.raises(AccessDenied):
                request()
        with pytest.raises(TransactionAborted):
            bob.commit(after, (bob.queue, bob.staying))
        assert ann.settle(before) == ann.settle(after) == ()
        ann.commit(ann.receive())
        assert ann.counts() == (0, 0)
        admin.control(do="set_quota", user="ann", sessions=1)
        world.run(0.5)
        assert ann.wire.open_session(ann.other), "a guest does not count against the quota"
