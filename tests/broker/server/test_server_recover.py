"""A majority is lost for good, and a person decides that one replica goes on: old or new, never both."""

import cbor2
import pytest
from any_node import begun, publish_somewhere
from support.growing_world import Growing
from support.lost_majority import GROUPS, Offline, lose_all_but
from support.replacing import ask, has_replaced, restore, wait_until_changed
from support.server_world import NAMES, ServerCluster, read_bodies
from support.small_segments import SMALL

from raftq import AsyncClient
from raftq.base.batch import Batch
from raftq.broker.metadata import MoveGroup, ReplicasPromoted
from raftq.broker.queue.commands.layout import RELEASE_HISTORY, RELEASE_PAST
from raftq.broker.server.controller import reconcile
from raftq.broker.server.controller.reconcile import Reconciler
from raftq.broker.server.replicas import recover, replica_manifest
from raftq.broker.server.replicas.inspection import inspect_all
from raftq.cli.cluster import recover as recover_command
from raftq.errors import InvalidArgument
from raftq.log.host import identity as identities
from raftq.log.raft.entry import MEMBERSHIP, commands
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.offline_reader import entries_in, read_replica
from raftq.log.storage.walk import Condition, SegmentWalk
from raftq.sim.environment.sim_disk import SimulatedCrash


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world


def count_messages(world, name, queue):
    """A read ends at a jump, so it takes several."""
    client, count = world.connect(name), 0
    for number in range(3):
        offset = 0
        while (reply := client.read(queue, offset, partition=number)).batches:
            count += len(read_bodies(reply))
            last = reply.batches[-1]
            offset = last.base_offset + len(Batch(last.data).bodies())
    return count


@pytest.mark.end_to_end
def test_what_the_survivor_held_is_served_again_and_the_cluster_grows_back(world):
    queue = begun(world)
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    world.run(1)
    before = count_messages(world, "n1", queue)
    assert before
    lose_all_but(world, "n1")
    offline = Offline(world, "n1")
    old = offline.holdings()
    decision = offline.decide()
    offline.finish()
    assert [row.group for row in decision.rows] == GROUPS
    for each, was in zip(offline.holdings(), old, strict=True):
        row = decision.rows[each.group]
        assert each.membership.voters == (row.replica,)
        assert row.replica > max(was.membership.members())
        assert each.term == was.term + recover.TERM_STEP
        assert each.last_index == was.last_index + 1
        assert each.obstacle == ""
    world.start("n1")
    for group in GROUPS:
        assert world.leader(group) == "n1"
    assert count_messages(world, "n1", queue) == before
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    # A second start finds nothing left to do.
    world.kill("n1")
    world.start("n1")
    for group in GROUPS:
        assert world.leader(group) == "n1"
        assert world.group("n1", group).replica == decision.rows[group].replica
    for name in ("n2", "n3"):
        world.start(name)
        ask(world, name)
    wait_until_changed(world, "n3")
    world.until(lambda: all(world.digests_agree(group) for group in GROUPS))
    world.kill("n1")
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    assert count_messages(world, "n2", queue) == before + 6


def test_replacing_one_node_leaves_the_next_replacement_waiting(world):
    begun(world)
    lose_all_but(world, "n1")
    Offline(world, "n1").decide()
    for name in NAMES:
        world.start(name)
    world.run(10)
    client = world.connect("n1")
    client.try_control(do="replace_node", name="n2")
    successor = world.nodes["n2"].host.identity.incarnation
    world.until(lambda: world.nodes["n1"].host.identity.member("n2").incarnation == successor)
    nodes = client.try_control(do="status")["nodes"]
    assert [each["replacement"] for each in nodes] == [False, False, True]
    client.try_control(do="replace_node", name="n3")
    wait_until_changed(world, "n3")


def test_an_old_directory_is_refused_and_never_votes(world, caplog):
    queue = begun(world)
    kept = lose_all_but(world, "n1")
    offline = Offline(world, "n1")
    offline.decide()
    offline.finish()
    world.start("n1")
    world.leader(1)
    for name in ("n2", "n3"):
        restore(world.machines[name].disk, kept[name])
        world.start(name)
        world.run(3)
        # The old directory refuses the new cluster too, so a missing link does not show that n1 has.
        assert f"node '{name}' has obsolete data" in caplog.text, "the recovered node has not refused it"
        assert name not in world.nodes["n1"].host.links.up()
        assert world.nodes[name].host.links.up() == []
        for group in world.nodes[name].host.groups.values():
            assert not group.leading
        world.kill(name)
    for group in GROUPS:
        assert world.group("n1", group).leading
    with pytest.raises(InvalidArgument, match="no replacement for node"):
        world.connect("n1").try_control(do="replace_node", name="n2")
    for partition in range(3):
        publish_somewhere(world, queue, partition)


def test_the_log_itself_says_what_was_decided(world):
    begun(world)
    lose_all_but(world, "n2")
    offline = Offline(world, "n2")
    decision = offline.decide()
    offline.finish()
    for row in decision.rows:
        directory = identities.group_directory(row.group)
        stored = read_replica(offline.disk.names(directory), lambda name, d=directory: offline.disk.open(f"{d}/{name}"))
        assert not stored.problems
        live = stored.ranges[-1]
        *_, last = entries_in(offline.disk.open(f"{directory}/{live.name}"), live)
        assert last.entry.kind == MEMBERSHIP
        assert last.proved
        record = cbor2.loads(commands(last.entry)[1].header)
        assert record["do"] == "recovered"
        assert record["node"] == "n2"
        assert record["replica"] == row.replica
        assert record["was"] in record["former"]
        assert record["last_index"] == last.entry.index - 1


def test_a_node_does_not_start_before_it_is_finished(world):
    begun(world)
    lose_all_but(world, "n1")
    offline = Offline(world, "n1")
    decision = offline.decide()
    world.start("n1")
    for group in GROUPS:
        assert world.leader(group) == "n1"
        assert world.group("n1", group).replica == decision.rows[group].replica
    assert recover.PATH not in offline.disk.names("")


@pytest.mark.soak_cases("False-True")
@pytest.mark.parametrize("is_power_lost", [False, True])
@pytest.mark.parametrize("is_amnesiac", [False, True])
def test_a_crash_anywhere_leaves_old_or_new(is_power_lost, is_amnesiac, monkeypatch):
    """Every operation of the disk is cut, by a kill or by a power loss."""
    with ServerCluster(groups=1) as world:
        queue = begun(world)
        world.until(lambda: world.digests_agree(1))  # n1 may be the deferred follower.
        lose_all_but(world, "n1")
        offline = Offline(world, "n1")
        if is_amnesiac:
            make_amnesiac(offline, 1, monkeypatch)
        disk = offline.disk
        kept = offline.keep()
        before = 15

        def work(environment):
            identity = identities.stored(environment.disk, boot=environment.boot)
            holdings = inspect_all(environment.disk, identity, replica_manifest.load(environment.disk))
            recover.decide(environment, identity, holdings, [0, 1])
            recover.finish(environment)

        begin = disk.operations
        offline.run(work)
        total = disk.operations - begin
        assert total > 20
        seen = set()
        for cut in range(1 + is_power_lost, total + 1, 2):
            world.wipe("n1")
            restore(disk, kept)
            disk.crash_at = disk.operations + cut
            with pytest.raises((SimulatedCrash, InvalidArgument)):
                run_cut(offline, work)
            if is_power_lost:
                disk.power_loss()
            disk._locked = False
            is_decided = recover.PATH in disk.names("")
            holdings = offline.holdings()
            identity = offline.run(lambda environment: identities.stored(environment.disk, boot=environment.boot))
            if not is_decided and not identity.former:
                seen.add("old")
                assert all(len(each.membership.voters) == 3 for each in holdings)
                continue
            seen.add("new")
            offline.finish()
            for each in offline.holdings():
                assert len(each.membership.voters) == 1
                assert each.obstacle == ""
            assert offline.disk.names("").count(recover.PATH) == 0
            assert len(replica_manifest.moved_aside(disk)) == is_amnesiac
            if cut % 15 == 0:
                world.start("n1")
                assert world.leader(1) == "n1"
                assert count_messages(world, "n1", queue) == before
                world.kill("n1")
        assert seen == {"old", "new"}


def run_cut(offline, work):
    process, environment = offline.machine.start()

    async def main():
        environment.disk.lock()
        work(environment)

    task = process.spawn(main())
    try:
        offline.world.until(task.done)
        task.result()
    finally:
        offline.machine.kill()
    raise InvalidArgument("it was not cut")


# --- One group, while the others go on ------------------------------------------------------------


def make_amnesiac(offline, group, monkeypatch):
    """As if the end of the log had been damaged; that stands in its segments from then on."""

    def work(environment):
        made = replica_manifest.load(environment.disk).get(group, replica_manifest.NOTHING)
        identity = identities.stored(environment.disk, boot=environment.boot)
        directory = identities.group_directory(group)
        with monkeypatch.context() as patch:
            patch.setattr(SegmentWalk, "condition", property(lambda _: Condition.AMNESIAC))
            log = GroupLog.open(
                environment.disk,
                environment.clock,
                directory,
                incarnation=made.incarnation or identity.incarnation,
                boot=environment.boot,
            )
        log.close()

    offline.run(work)


def test_an_amnesiac_majority_goes_on_from_the_copy_that_is_chosen(world, monkeypatch):
    queue = begun(world)
    for partition in range(3):
        publish_somewhere(world, queue, partition)
    world.run(1)
    before = count_messages(world, "n1", queue)
    for name in NAMES:
        world.kill(name)
        make_amnesiac(Offline(world, name), 1, monkeypatch)
    world.start()
    for group in (0, 2, 3):
        world.leader(group)
    world.run(3)
    assert not any(node.host.groups[1].leading for node in world.nodes.values())
    world.kill("n1")
    offline = Offline(world, "n1")
    (held,) = [each for each in offline.holdings() if each.group == 1]
    assert held.condition == "amnesiac"
    assert held.obstacle == ""
    decision = offline.decide([1])
    assert decision.cluster == 0
    offline.finish()
    (held,) = [each for each in offline.holdings() if each.group == 1]
    assert held.condition == "ok"
    assert held.membership.voters == (decision.rows[0].replica,)
    world.start("n1")
    world.until(lambda: 1 in world.nodes["n1"].host.groups, 20)
    assert world.leader(1) == "n1"
    wait_until_changed(world, "n2")
    wait_until_changed(world, "n3")
    world.until(lambda: all(world.digests_agree(group) for group in GROUPS))
    assert count_messages(world, "n2", queue) == before
    for name in NAMES:
        (aside,) = replica_manifest.moved_aside(world.machines[name].disk)
        assert aside.startswith("group-1.forgot-")
    world.kill("n1")
    for partition in range(3):
        publish_somewhere(world, queue, partition)


def test_a_recovery_of_a_group_that_has_gone_on_is_void_and_says_so(world):
    """Its directory lay in a drawer while the group replaced it."""
    queue = begun(world)
    world.kill("n1")
    offline = Offline(world, "n1")
    group = queue["partitions"][0]["group"]
    work = {node.host.groups[group].replica for node in world.nodes.values()}
    world.kill("n2")
    for path in world.machines["n2"].disk.paths():
        if path.startswith(f"group-{group}/"):
            world.machines["n2"].disk.lose_file(path)
    decision = offline.decide([group])
    kept = offline.keep()
    # Without the decision the group replaces what n2 lost, and goes on.
    offline.disk.remove(recover.PATH)
    world.start("n1")
    world.start("n2")
    world.until(lambda: has_replaced(world, "n2", group, work), 20)
    wait_until_changed(world, "n2")
    world.kill("n1")
    # Only the replica goes back: a whole directory from the past would be refused as a copy.
    old = (f"group-{group}/", recover.PATH)
    files = {path: data for path, data in offline.keep().items() if not path.startswith(old)}
    world.wipe("n1")
    restore(offline.disk, files | {path: kept[path] for path in kept if path.startswith(old)})
    world.start("n1")
    world.until(lambda: world.nodes["n1"].replicas.void, 20)
    assert world.nodes["n1"].replicas.void == {group: (world.group("n2", group).replica,)}
    assert group not in world.nodes["n1"].host.groups
    assert world.connect("n1").try_control(do="status")["void"] == [group]
    assert decision.rows[0].replica > world.group("n2", group).replica
    publish_somewhere(world, queue, 0)
    wait_until_changed(world, "n1")
    world.until(lambda: group in world.nodes["n1"].host.groups and world.digests_agree(group))
    assert world.nodes["n1"].replicas.void == {}
    assert len(replica_manifest.moved_aside(offline.disk)) == 1


# --- What is refused ------------------------------------------------------------------------------


def test_group_0_is_recovered_with_all_others_or_not_at_all(world):
    begun(world)
    lose_all_but(world, "n1")
    offline = Offline(world, "n1")
    with pytest.raises(InvalidArgument, match="use --all"):
        offline.decide([0])
    with pytest.raises(InvalidArgument, match="no replica here"):
        offline.decide([9])
    assert recover.PATH not in offline.disk.names("")


def test_a_replica_that_was_still_arriving_does_not_prevent_recovering_the_others():
    with Growing() as world:
        world.fill().grow("n4")
        node = world.nodes["n1"]
        groups = [each.group for each in node.metadata.machine.groups()]
        held = [each.group for each in node.metadata.machine.groups() if each.replica_on("n1")]
        (arriving,) = set(groups) - set(held)
        world.run(2)
        disk = world.machines["n1"].disk
        world.client_process.spawn(world.admin.drain("n4"))
        world.until(lambda: any(path.startswith(f"group-{arriving}/") for path in disk.paths()))
        for name in list(world.nodes):
            world.kill(name)
        offline = Offline(world, "n1")
        holdings = offline.holdings()
        assert [each.group for each in holdings if each.obstacle] == [arriving]
        assert recover.whole_node(holdings) == held
        offline.decide(held)
        world.start("n1")
        assert [world.leader(group) for group in held] == ["n1"] * len(held)


def test_a_replica_that_was_leaving_but_still_a_member_is_recovered(monkeypatch):
    pursue = reconcile.pursue
    monkeypatch.setattr(reconcile, "pursue", lambda group, goal: goal.remove or pursue(group, goal))
    with Growing() as world:
        world.fill().boot("n4")
        world.run(0.5)
        world.call(world.admin.rebalance())
        machine = world.nodes["n1"].metadata.machine
        world.until(lambda: any(each.leaving for each in machine.groups()))
        survivor = next(each.leaving[0].node for each in machine.groups() if each.leaving)
        world.run(2)
        for name in list(world.nodes):
            world.kill(name)
        monkeypatch.undo()
        offline = Offline(world, survivor)
        held = recover.whole_node(offline.holdings())
        assert set(held) >= set(GROUPS)
        offline.decide(held)
        world.start(survivor)
        world.run(3)
        assert [world.leader(group) for group in held] == [survivor] * len(held)
        world.client = AsyncClient(f"{survivor}:70", outside=world.client_environment)
        world.check_messages()


def test_a_replica_that_a_cancelled_move_has_demoted_is_recovered(monkeypatch):
    report = Reconciler._report

    def without_promotions(reconciler, key, command):
        if not isinstance(command, ReplicasPromoted):
            report(reconciler, key, command)

    monkeypatch.setattr(Reconciler, "_report", without_promotions)
    with Growing(groups=1) as world:
        world.fill().boot("n4")
        for nodes in (("n1", "n2", "n4"), ("n1", "n2", "n3")):
            world.nodes["n1"].reconciler._report(nodes, MoveGroup(group=1, nodes=nodes))
            world.run(2)
            assert world.voters()[1] == nodes
        for name in list(world.nodes):
            world.kill(name)
        offline = Offline(world, "n4")
        assert recover.whole_node(offline.holdings()) == [0, 1]
        offline.decide([0, 1])
        world.start("n4")
        world.client = AsyncClient("n4:70", outside=world.client_environment)
        world.check_messages()


@pytest.mark.parametrize("newer_votes", [False, True])
def test_a_learner_that_never_voted_is_recovered_only_by_name(monkeypatch, capsys, newer_votes):
    """A demoted replica looks the same once its log has been compacted."""
    pursue = reconcile.pursue

    def without_promoting_n4(group, goal):
        promote = sorted(goal.promote)[-1:] if newer_votes else []
        return pursue(group, goal._replace(promote=promote, relieve=()))

    with Growing(groups=1) as world:
        world.fill().boot("n4")
        world.boot("n5")
        world.run(2)
        monkeypatch.setattr(reconcile, "pursue", without_promoting_n4)
        world.nodes["n1"].reconciler._report("move", MoveGroup(group=1, nodes=("n1", "n4", "n5")))
        world.run(2)
        assert "n4" not in world.voters()[1]
        assert ("n5" in world.voters()[1]) == newer_votes
        for name in list(world.nodes):
            world.kill(name)
        monkeypatch.undo()
        offline = Offline(world, "n4")
        plan = recover_command._plan_all_groups(offline.holdings(), [], rejoins=False)
        assert plan.groups == [0]
        recover_command._show("n4", offline.holdings(), [], plan, has_jumps=True)
        assert "afterwards with --group 1" in " ".join(capsys.readouterr().out.split())
        offline.decide([0])
        world.start("n4")
        world.run(5)
        world.kill("n4")
        Offline(world, "n4").decide([1])
        world.start("n4")
        world.client = AsyncClient("n4:70", outside=world.client_environment)
        world.check_messages()


def send_and_ack_until(world, is_done):
    """Fill the log with messages that nothing needs any more."""
    world.call(world.client.create_queue("brief", audit_retention=0))
    for _ in range(1000):
        world.call(world.client.send("brief", bytes(60_000)))
        world.call(world.client.ack(world.call(world.client.receive("brief", wait=1))))
        world.run(0.3)
        if is_done():
            return
    pytest.fail("the log was not truncated")


def find_first_truncation(disk):
    """Return the file and the position of the first entry that truncates group 1's log."""
    stored = read_replica(disk.names("group-1"), lambda name: disk.open(f"group-1/{name}"))
    for live in stored.ranges:
        path = f"group-1/{live.name}"
        for found in entries_in(disk.open(path), live):
            if any(each.header[0] in (RELEASE_HISTORY, RELEASE_PAST) for each in commands(found.entry)):
                return path, found.position
    pytest.fail("the log has no truncation")


def test_a_compacted_replica_that_has_lost_the_truncation_with_its_tail_is_recovered():
    with Growing(groups=1, tuning=SMALL) as world:
        world.client = AsyncClient("n1:70", outside=world.client_environment)
        world.call(world.client.create_queue("q"))
        send_and_ack_until(world, lambda: world.group("n1", 1).log.compaction.base.index)
        lose_all_but(world, "n1")
        offline = Offline(world, "n1")
        offline.disk.truncate(*find_first_truncation(offline.disk))
        offline.decide([0, 1])
        world.start("n1")
        client = AsyncClient("n1:70", outside=world.client_environment)
        world.call(client.send("q", b"new"))
        assert [each.body for each in world.call(client.receive("q", wait=5))] == [b"new"]


@pytest.mark.parametrize("uses_kept_files", [False, True])
def test_a_replica_with_a_snapshot_but_without_its_messages_needs_consent(uses_kept_files):
    with Growing(groups=1, tuning=SMALL) as world:
        world.fill()
        if uses_kept_files:
            send_and_ack_until(world, lambda: world.group("n1", 1).machine.passing is not None)
        world.boot("n4")
        world.run(1)
        world.nodes["n1"].reconciler._report("move", MoveGroup(group=1, nodes=("n1", "n2", "n4")))
        world.until(lambda: world.group("n1", 1).raft.membership.learners)
        world.kill("n4")
        for _ in range(140):
            world.call(world.client.send("q", bytes(60_000)))
        world.run(1)
        world.start("n4")
        groups = world.nodes["n4"].host.groups
        world.until(lambda: 1 in groups and groups[1].log.last_index and groups[1].log.snapshots.good)
        for name in list(world.nodes):
            world.kill(name)
        assert not any(each.obstacle for each in Offline(world, "n1").holdings())
        offline = Offline(world, "n4")
        assert recover.whole_node(offline.holdings()) == [0]
        with pytest.raises(InvalidArgument, match="--accept-loss"):
            offline.decide([0, 1])
        offline.decide([0, 1], accepts_loss=True)
        world.start("n4")
        client = AsyncClient("n4:70", outside=world.client_environment)
        assert world.call(client.receive("q", wait=5)) == []
        world.call(client.send("q", b"new"))
        assert [each.body for each in world.call(client.receive("q", wait=5))] == [b"new"]


def test_a_snapshot_beyond_the_log_keeps_the_messages_of_that_log():
    """The node has stopped between the download of a snapshot and its installation."""
    with Growing(groups=1, tuning=SMALL) as world:
        world.fill().run(1)
        world.kill("n3")
        offline = Offline(world, "n3")
        before = offline.keep()
        for _ in range(140):
            world.call(world.client.send("q", bytes(60_000)))
        world.start("n3")
        world.run(5)
        lose_all_but(world, "n3")
        snapshot = max(path for path in offline.keep() if path.startswith("group-1/snapshot-"))
        before[snapshot] = offline.disk.contents(snapshot)
        world.wipe("n3")
        restore(offline.disk, before)
        with pytest.raises(InvalidArgument, match="--accept-loss"):
            offline.decide([0, 1])
        offline.decide([0, 1], accepts_loss=True)
        world.start("n3")
        world.client = AsyncClient("n3:70", outside=world.client_environment)
        world.check_messages()
