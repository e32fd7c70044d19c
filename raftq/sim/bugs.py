"""Known bugs and the scenarios that expose them, as proof that the checkers work.

Each bug breaks one rule of a correct implementation. `faults/mutations.py` injects it on all nodes.
Most need several events in a particular order, which the scenario arranges; the seed varies their
timing. A bug that takes slow for dead needs no scenario, only the conditions of a progress run.
"""

from functools import partial
from typing import Final, NamedTuple

from raftq.host.identity import group_directory
from raftq.host.tuning import Tuning
from raftq.ids import METADATA_GROUP, GroupId
from raftq.limits import KIB
from raftq.sim.ageing.run import AgeingPlan, run_ageing
from raftq.sim.appends.run import AppendPlan, run_appends
from raftq.sim.backups.run import run_backups
from raftq.sim.failover import run_failover
from raftq.sim.faults.mutations import planted
from raftq.sim.fleet.plan import FleetPlan, Restart, Work, WorkerPlan
from raftq.sim.fleet.run import run_fleet
from raftq.sim.kept_scenario import incomplete_replica_is_asked_to_lead, power_fails_after_copy
from raftq.sim.progress.conditions import Conditions
from raftq.sim.progress.run import run_progress
from raftq.sim.quiet_scenario import quiet_leader_fails
from raftq.sim.reader_scenario import reader_stays_with_old_leader
from raftq.sim.run import Plan, Result, run_plan
from raftq.sim.scenario import ScenarioDriver
from raftq.storage.sizes import Sizes

SMALL_SEGMENTS = Tuning(sizes=Sizes(segment_bytes_first=64 * KIB, segment_bytes_max=64 * KIB))
SHORT_AGEING = AgeingPlan(("jobs",), rounds=16, rounds_max=16)
QUEUE_CHURN = SHORT_AGEING._replace(kinds=("queues",), has_old_messages=False)


class BackupPlan(NamedTuple):
    """The operations of a run of backups in which nothing fails."""

    operations: tuple[str, ...]
    is_busy: bool = False
    """See `run_backups`."""


class FailoverPlan(NamedTuple):
    """The faults of a run of the failover mode, in their order."""

    kinds: tuple[str, ...]


async def power_fails_everywhere(driver: ScenarioDriver) -> None:
    """All machines lose power while their syncs are slow and clients receive acknowledgements."""
    for _ in range(4):
        await driver.leader()
        await driver.pause(0.3, 0.8)
        for node in driver.nodes:
            driver.stall(node, 0.4)
        await driver.pause(0.1, 0.3)
        driver.power_loss(*driver.nodes)
        await driver.pause(0.5, 0.6)
        driver.restart(*driver.nodes)


async def voter_forgets(driver: ScenarioDriver) -> None:
    """A voter loses power right after voting; the losing side then requests its vote again."""
    for _ in range(4):
        old = await driver.leader()
        voter, other = driver.others(old)[:2]
        await driver.pause(0.2, 0.6)
        driver.stall(voter, 2.0)
        driver.cut(old, [voter, other, *driver.cluster.clients])
        await driver.new_leader(old, seconds=2.0)
        driver.power_loss(voter)
        driver.cut(other, [voter])
        driver.reconnect(old, voter)
        await driver.pause(0.05, 0.2)
        driver.restart(voter)
        await driver.pause(1.0, 1.5)
        driver.heal()


async def power_fails_after_recovery(driver: ScenarioDriver) -> None:
    """All nodes are killed right after a sync and recover; power fails before they write again."""
    for _ in range(12):
        follower = driver.others(await driver.leader())[0]
        await driver.pause(0.5, 1.0)
        await driver.just_synced(follower)
        driver.kill(*driver.nodes)
        await driver.pause(0.0, 0.05)
        driver.restart(*driver.nodes)
        await driver.pause(0.001, 0.003)
        driver.power_loss(*driver.nodes)
        await driver.pause(0.2, 0.3)
        driver.heal()


async def tail_is_replaced_while_syncing(driver: ScenarioDriver) -> None:
    """A deposed leader's long tail is overwritten by a shorter one while its syncs are slow.

    It has already synced the later term. The new tail is resent and counted before it is synced.
    Then the new leader is killed, and the old one loses power.
    """
    for _ in range(5):
        old = await driver.leader()
        others = driver.others(old)
        await driver.pause(0.3, 0.6)
        driver.cut(old, others)
        for client in driver.cluster.clients:
            driver.cut(client, others)
        # Client requests from this period form the long tail. Clients are cut off afterwards.
        first = await driver.new_leader(old, seconds=1.5)
        if first is not None:
            # The first append of a second new leader does not match the deposed leader's log.
            second = driver.others(old, first)[0]
            driver.transfer(first, second)
            await driver.new_leader(first, seconds=0.5)
            driver.reset(old, others)
            driver.kill(first)
            for client in driver.cluster.clients:
                driver.cut(client, [old])
            driver.stall(old, 0.4)
            driver.reconnect(old, second)
            driver.reconnect(driver.cluster.clients[0], second)
            await driver.pause(0.2, 0.4)
            for _ in range(driver.choose.randint(1, 4)):
                await driver.pause(0.1, 0.2)
                driver.reset(old, [second])
            await driver.pause(0.05, 0.2)
            driver.power_loss(old)
            driver.kill(second)
            await driver.pause(0.1, 0.2)
            driver.restart(old, first)
            await driver.pause(1.0, 1.5)
        driver.heal()


async def power_fails_while_rolling(driver: ScenarioDriver) -> None:
    """Syncs are slow, so segments fill up with unsynced writes; then all machines lose power."""
    for _ in range(6):
        await driver.leader()
        for node in driver.nodes:
            driver.stall(node, 0.03)
        await driver.pause(1.5, 2.5)
        driver.power_loss(*driver.nodes)
        await driver.pause(0.5, 0.6)
        driver.restart(*driver.nodes)


async def deposed_leader_returns(driver: ScenarioDriver) -> None:
    """A leader is isolated with its clients and replaced, then rejoins on new connections."""
    for _ in range(5):
        old = await driver.leader()
        others = driver.others(old)
        await driver.pause(0.3, 0.8)
        driver.cut(old, others)
        await driver.pause(0.3, 1.0)
        driver.reset(old, others)
        await driver.pause(0.1, 0.2)
        driver.heal()
        await driver.pause(0.3, 0.5)


async def client_repeats_to_deposed_leader(driver: ScenarioDriver) -> None:
    """A leader is isolated and its clients' connections reset, so they retry pending requests."""
    for _ in range(5):
        old = await driver.leader()
        await driver.pause(0.3, 0.8)
        driver.cut(old, driver.others(old))
        await driver.pause(0.02, 0.3)
        driver.reset(old, driver.cluster.clients)
        await driver.pause(0.5, 1.0)
        driver.heal()
        await driver.pause(0.3, 0.5)


async def responses_are_lost(driver: ScenarioDriver) -> None:
    """Requests commit but their responses are lost; connections reset, and clients retry."""
    for _ in range(5):
        await driver.pause(0.3, 0.8)
        for node in driver.nodes:
            for client in driver.cluster.clients:
                driver.block(node, client)
        await driver.pause(0.3, 0.5)
        for node in driver.nodes:
            driver.reset(node, driver.cluster.clients)
        driver.heal()


async def deaf_node_campaigns(driver: ScenarioDriver) -> None:
    """A follower repeatedly stops receiving from its peers, which still receive from it."""
    for _ in range(12):
        leader = await driver.leader()
        driver.block_inbound(driver.others(leader)[0])
        await driver.pause(1.0, 1.5)
        driver.heal()
        await driver.pause(0.2, 0.4)


async def sync_fails_before_power(driver: ScenarioDriver) -> None:
    """One sync fails on every node, and soon afterwards all of them lose power."""
    for _ in range(4):
        await driver.leader()
        await driver.pause(0.3, 0.8)
        for node in driver.nodes:
            driver.fail_next_sync(node)
        await driver.command(await driver.leader(METADATA_GROUP), 1)
        await driver.pause(0.001, 0.03)
        driver.power_loss(*driver.nodes)
        await driver.pause(0.3, 0.5)
        driver.heal()


async def link_breaks_while_disk_is_slow(driver: ScenarioDriver) -> None:
    """A slow follower's link resets with more than one append unsynced, so the leader probes it again."""
    for _ in range(5):
        leader = await driver.leader()
        slow = driver.others(leader)[0]
        await driver.pause(0.2, 0.4)
        driver.stall(slow, 1.5, times=4)
        for _ in range(3):
            await driver.pause(0.3, 0.5)
            driver.reset(leader, [slow])
        driver.heal()


async def reply_outlives_its_term(driver: ScenarioDriver) -> None:
    """A follower's acknowledgements from an old term reach a leader that was re-elected since.

    The leader of five is isolated with one follower, whose disk is slow. It is deposed, both tails
    are overwritten, and it leads again. Only then does the follower's sync from the old term
    finish.
    """
    group = METADATA_GROUP
    for _ in range(6):
        old = await driver.leader(group)
        await driver.pause(0.1, 0.3)
        slow, *rest = driver.others(old)
        delay = 0.7 + 0.5 * driver.choose.random()
        driver.stall(slow, delay, times=1, where=group_directory(group))
        driver.cut(old, rest)
        await driver.command(old, 6)
        new = await driver.new_leader(old, seconds=1.0, group=group)
        if new is not None:
            for node in rest:
                driver.reconnect(old, node)
            # A transfer needs the transferee to have reported an intact log in this term.
            await driver.pause(0.1, 0.15)
            driver.transfer(new, old)
            if await driver.leads(old, group, seconds=0.3):
                driver.block(old, slow)
                driver.cut(old, rest[1:])
                await driver.command(old, 20)
        driver.heal()
        await driver.pause(0.3, 0.6)


async def leaders_change_while_members_do(driver: ScenarioDriver) -> None:
    """A lost disk is replaced while a new leader cannot commit its no-op: its follower's disk stalls."""
    group = GroupId(1)
    await driver.pause(0.5, 1.0)
    victim = driver.others(await driver.leader(group))[0]
    driver.lose_disk(victim)
    await driver.pause(1.0, 1.5)
    old = await driver.leader(group)
    new = driver.others(old, victim)[0]
    driver.transfer(old, new)
    await driver.just_elected(new, group)
    driver.stall(old, 3.0, times=1, where=group_directory(group))
    await driver.replace(victim)
    await driver.force_changes(seconds=0.3)
    driver.heal()
    await driver.replaced()


async def decision_is_slow(driver: ScenarioDriver) -> None:
    """The metadata group's disks stall while a partition is fenced."""
    for _ in range(5):
        await driver.just_fenced()
        for node in driver.nodes:
            driver.stall(node, 0.8, times=1, where=group_directory(METADATA_GROUP))
        await driver.pause(1.0, 1.5)


async def copying_is_slow(driver: ScenarioDriver) -> None:
    """All syncs are slow, so that publishes arrive between the copy of a partition and its fence."""
    for node in driver.nodes:
        driver.stall(node, 0.03)
    await driver.pause(8.0, 10.0)


async def leaders_take_turns(driver: ScenarioDriver) -> None:
    """Leadership is transferred often, and so quickly that no token bucket refills meanwhile."""
    for _ in range(12):
        await driver.pause(0.5, 1.0)
        old = await driver.leader(GroupId(1))
        driver.transfer(old, driver.others(old)[0])


async def nothing_fails(driver: ScenarioDriver) -> None:
    """The workload alone exposes the bug."""
    await driver.pause(8.0, 10.0)


_plan = partial(Plan, nodes=3, seconds=20, operations=600)

BUGS: Final[
    dict[str, Plan | Conditions | BackupPlan | FleetPlan | FailoverPlan | AgeingPlan | AppendPlan]
] = {
    "ack-before-fsync": _plan(scenario=power_fails_everywhere),
    "vote-not-synced": _plan(scenario=voter_forgets),
    "recovered-tail-not-synced": _plan(
        scenario=power_fails_after_recovery, message_bytes=4_000, terms=60
    ),
    "completion-by-index": _plan(scenario=tail_is_replaced_while_syncing, operations=2_000),
    "completion-for-other-file": _plan(
        scenario=power_fails_while_rolling, message_bytes=10_000, tuning=SMALL_SEGMENTS
    ),
    "heartbeat-commit-unchecked": _plan(scenario=deposed_leader_returns, operations=1_500),
    "duplicate-answered-early": _plan(scenario=client_repeats_to_deposed_leader),
    "no-dedup": _plan(scenario=responses_are_lost),
    "failed-sync-repeated": _plan(scenario=sync_fails_before_power),
    "truncates-what-agrees": _plan(
        scenario=link_breaks_while_disk_is_slow, message_bytes=100_000, operations=1_500
    ),
    "older-replies-counted": _plan(scenario=reply_outlives_its_term, nodes=5, terms=60),
    "change-before-no-op": _plan(scenario=leaders_change_while_members_do, terms=60),
    "no-pre-vote": _plan(scenario=deaf_node_campaigns),
    "unfence-on-timeout": _plan(scenario=decision_is_slow, moves=True),
    "last-batches-skipped": _plan(scenario=copying_is_slow, operations=2_000, moves=True),
    "refill-on-election": _plan(scenario=leaders_take_turns, operations=2_000, limits=True),
    "slot-not-counted": _plan(scenario=nothing_fails, limits=True),
    "prediction-skips-requeued": _plan(scenario=nothing_fails, operations=2_000),
    "answered-before-commit": _plan(scenario=nothing_fails),
    "quiet-after-step-down": _plan(scenario=quiet_leader_fails),
    "quiet-without-beats": _plan(scenario=quiet_leader_fails),
    "end-not-confirmed": _plan(scenario=reader_stays_with_old_leader),
    "pass-chases-end": _plan(scenario=nothing_fails),
    "latest-at-first-read": _plan(scenario=nothing_fails),
    "error-drops-batch": _plan(scenario=nothing_fails),
    "cursor-by-name": _plan(scenario=nothing_fails),
    "close-leaves-waiting": _plan(scenario=nothing_fails),
    "duplicates-unmarked": _plan(scenario=nothing_fails),
    "subscribed-in-part": _plan(scenario=nothing_fails, moves=True),
    "polls-are-no-use": _plan(scenario=nothing_fails),
    "kept-file-unsynced": _plan(scenario=power_fails_after_copy, old_messages=True),
    "incomplete-leads": _plan(scenario=incomplete_replica_is_asked_to_lead, old_messages=True),
    "loss-reads-as-gap": _plan(scenario=incomplete_replica_is_asked_to_lead, old_messages=True),
    "own-pause-blames-peers": FailoverPlan(("freezes", "pause")),
    "failures-pass-for-slowness": FailoverPlan(("isolate_leader", "pause") * 3),
    "no-tunnels": FailoverPlan(("cut_link",) * 2),
    "fixed-silence-limit": Conditions.parse("groups=1 client_round_trip=700ms"),
    "upload-not-reported": Conditions.parse("groups=1 client_mbit=4 message=400KB"),
    "fixed-attempt-limit": Conditions.parse("groups=1 client_mbit=4 message=4MB"),
    "last-copy-pruned": BackupPlan(("back_up", "back_up", "promote")),
    "prune-needs-space": BackupPlan(("back_up",) * 3),
    "churn-fails-backup": BackupPlan(("back_up",) * 4, is_busy=True),
    "churn-stalls-standby": BackupPlan(("back_up",) * 4, is_busy=True),
    "copy-shares-dead-letters": BackupPlan(("back_up", "drill") * 2),
    "restore-takes-sends": BackupPlan(("back_up", *("restore",) * 4)),
    "transfer-without-evidence": Conditions.parse("groups=1 sync=500ms onset=1"),
    "fixed-election-timeout": Conditions.parse("groups=1 cpu=0.1 cpu_period=1 onset=1"),
    "arrival-is-silence": Conditions.parse("groups=1 mbit=4 message=1MB onset=1"),
    "busy-worker-keeps-jobs": FleetPlan(
        {"q": {}},
        [WorkerPlan(("q",))] * 2,
        [Work(2, "q", 30 if number == 150 else 0.01) for number in range(301)],
    ),
    "limited-without-slot": FleetPlan(
        {"reports": {}, "mails": {"delivery_rate": "12/m"}},
        [WorkerPlan(("reports", "mails"))],
        [Work(0, "reports", 2)] * 25 + [Work(0, "mails", 0.01)] * 10,
    ),
    "overdue-loses-key": FleetPlan(
        {"q": {"max_in_flight_per_key": 1, "max_handling_time": 1}},
        [WorkerPlan(("q",), concurrency=4)],
        [Work(1, "q", 6, b"a"), Work(1, "q", 0.1, b"a")],
    ),
    "suspect-takes-worker": FleetPlan(
        {"q": {}},
        [WorkerPlan(("q",), concurrency=2, processes=3)],
        [Work(1, "q", 10)] * 2 + [Work(10, "q", 0.1)] * 20,
        [Restart(3, 0), Restart(7, 0)],
    ),
    "hot-key-fills-buffer": FleetPlan(
        {"q": {"partitions": 1}},
        [WorkerPlan(("q",), concurrency=4, prefetch=0)],
        [Work(1, "q", 0.1, b"hot")] * 60 + [Work(2, "q", 0.1, b"cold")],
    ),
    "suspects-take-all-processes": FleetPlan(
        {"q": {}},
        [WorkerPlan(("q",), processes=2)],
        [Work(1, "q", 10)] * 2 + [Work(10, "q", 0.1)] * 5,
        [Restart(3, 0), Restart(7, 0)],
    ),
    "first-queue-first": FleetPlan(
        {"a": {}, "b": {}}, [WorkerPlan(("a", "b"))], [Work(0, "a", 0.1)] * 80 + [Work(1, "b", 0.1)]
    ),
    "lost-update": AppendPlan(),
    "false-conflict": AppendPlan(),
    "conflict-not-confirmed": AppendPlan(),
    "key-read-not-confirmed": AppendPlan(),
    "release-stops-at-oldest": SHORT_AGEING,
    "columns-not-folded": SHORT_AGEING,
    "client-keeps-queues": QUEUE_CHURN,
    "node-keeps-queues": QUEUE_CHURN._replace(has_users=True),
}
"""The run that exposes each bug. Its mutation has the same name, with underscores."""

_OTHER_MUTATION_NAMES: Final = {
    "vote-not-synced": "vote_unsynced",
    "recovered-tail-not-synced": "recovered_tail_unsynced",
    "change-before-no-op": "change_before_noop",
}


def run_bug(name: str, seed: int, *, inject: bool = True, table: bool = False) -> Result:
    """Run a bug's scenario. With `inject=False` the bug is left out, and the run must be clean."""
    run, mutation = BUGS[name], _OTHER_MUTATION_NAMES.get(name, name.replace("-", "_"))
    with planted(mutation) if inject else planted():
        if isinstance(run, Conditions):
            return run_progress(seed, run, table=table)
        if isinstance(run, FailoverPlan):
            return run_failover(seed, run.kinds, table=table)
        if isinstance(run, AgeingPlan):
            return run_ageing(seed, run, table=table)
        if isinstance(run, AppendPlan):
            return run_appends(seed, run, table=table)
        if isinstance(run, FleetPlan):
            return run_fleet(seed, run, table=table)
        if isinstance(run, BackupPlan):
            return run_backups(
                seed, operations=run.operations, is_busy=run.is_busy, faults=0, table=table
            )
        return run_plan(seed, run, table=table)
