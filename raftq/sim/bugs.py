"""Known bugs and the scenarios that expose them, as proof that the checkers work.

Each bug breaks one rule of a correct implementation. `faults/mutations.py` injects it on all nodes.
Most need several events in a particular order, which the scenario arranges; the seed varies their
timing. A bug that takes slow for dead needs no scenario, only the conditions of a progress run.
"""

from typing import Final, NamedTuple

from raftq.host.identity import group_directory
from raftq.host.tuning import Tuning
from raftq.ids import METADATA_GROUP, GroupId
from raftq.limits import KIB
from raftq.sim.backups.run import run_backups
from raftq.sim.faults.mutations import planted
from raftq.sim.progress.conditions import Conditions
from raftq.sim.progress.run import run_progress
from raftq.sim.run import MESSAGE_BYTES, TERMS_PER_SCENARIO, Plan, Result, run_plan
from raftq.sim.scenario import Scenario, ScenarioDriver
from raftq.storage.sizes import Sizes

NODES = 3
SECONDS = 20
OPERATIONS = 600
SMALL_SEGMENTS = Tuning(sizes=Sizes(segment_bytes_first=64 * KIB, segment_bytes_max=64 * KIB))


class SeededBug(NamedTuple):
    """A mutation, with the scenario and the run settings that expose it."""

    mutation: str
    scenario: Scenario
    message_bytes: int = MESSAGE_BYTES
    operations: int = OPERATIONS
    nodes: int = NODES
    terms: int = TERMS_PER_SCENARIO
    tuning: Tuning | None = None
    moves: bool = False
    limits: bool = False


class ProgressBug(NamedTuple):
    """A mutation, with the lasting conditions that expose it."""

    mutation: str
    conditions: str


class BackupBug(NamedTuple):
    """A mutation, with the operations of a run of backups that expose it. Nothing fails in that run."""

    mutation: str
    operations: tuple[str, ...]
    is_busy: bool = False
    """See `run_backups`."""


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


BUGS: Final[dict[str, SeededBug | ProgressBug | BackupBug]] = {
    "ack-before-fsync": SeededBug("ack_before_fsync", power_fails_everywhere),
    "vote-not-synced": SeededBug("vote_unsynced", voter_forgets),
    "recovered-tail-not-synced": SeededBug(
        "recovered_tail_unsynced",
        power_fails_after_recovery,
        message_bytes=4_000,
        terms=60,
    ),
    "completion-by-index": SeededBug(
        "completion_by_index",
        tail_is_replaced_while_syncing,
        operations=2_000,
    ),
    "completion-for-other-file": SeededBug(
        "completion_for_other_file",
        power_fails_while_rolling,
        message_bytes=10_000,
        tuning=SMALL_SEGMENTS,
    ),
    "heartbeat-commit-unchecked": SeededBug(
        "heartbeat_commit_unchecked", deposed_leader_returns, operations=1_500
    ),
    "duplicate-answered-early": SeededBug(
        "duplicate_answered_early", client_repeats_to_deposed_leader
    ),
    "no-dedup": SeededBug("no_dedup", responses_are_lost),
    "failed-sync-repeated": SeededBug("failed_sync_repeated", sync_fails_before_power),
    "truncates-what-agrees": SeededBug(
        "truncates_what_agrees",
        link_breaks_while_disk_is_slow,
        message_bytes=100_000,
        operations=1_500,
    ),
    "older-replies-counted": SeededBug(
        "older_replies_counted",
        reply_outlives_its_term,
        nodes=5,
        terms=60,
    ),
    "change-before-no-op": SeededBug(
        "change_before_noop", leaders_change_while_members_do, terms=60
    ),
    "no-pre-vote": SeededBug("no_pre_vote", deaf_node_campaigns),
    "unfence-on-timeout": SeededBug("unfence_on_timeout", decision_is_slow, moves=True),
    "last-batches-skipped": SeededBug(
        "last_batches_skipped", copying_is_slow, operations=2_000, moves=True
    ),
    "refill-on-election": SeededBug(
        "refill_on_election", leaders_take_turns, operations=2_000, limits=True
    ),
    "slot-not-counted": SeededBug("slot_not_counted", nothing_fails, limits=True),
    "fixed-silence-limit": ProgressBug("fixed_silence_limit", "client_round_trip=700ms"),
    "upload-not-reported": ProgressBug("upload_not_reported", "client_mbit=4 message=400KB"),
    "fixed-attempt-limit": ProgressBug("fixed_attempt_limit", "client_mbit=4 message=4MB"),
    "last-copy-pruned": BackupBug("last_copy_pruned", ("back_up", "back_up", "promote")),
    "prune-needs-space": BackupBug("prune_needs_space", ("back_up",) * 3),
    "churn-fails-backup": BackupBug("churn_fails_backup", ("back_up",) * 4, is_busy=True),
    "churn-stalls-standby": BackupBug("churn_stalls_standby", ("back_up",) * 4, is_busy=True),
    "copy-shares-dead-letters": BackupBug("copy_shares_dead_letters", ("back_up", "drill") * 2),
    "restore-takes-sends": BackupBug("restore_takes_sends", ("back_up", *("restore",) * 4)),
    "transfer-without-evidence": ProgressBug("transfer_without_evidence", "sync=500ms onset=1"),
    "fixed-election-timeout": ProgressBug("fixed_election_timeout", "cpu=0.1 cpu_period=1 onset=1"),
    "arrival-is-silence": ProgressBug("arrival_is_silence", "mbit=4 message=1MB onset=1"),
}


def run_bug(name: str, seed: int, *, inject: bool = True, table: bool = False) -> Result:
    """Run a bug's scenario. With `inject=False` the bug is left out, and the run must be clean."""
    bug = BUGS[name]
    with planted(bug.mutation) if inject else planted():
        if isinstance(bug, ProgressBug):
            return run_progress(seed, Conditions.parse(f"groups=1 {bug.conditions}"), table=table)
        if isinstance(bug, BackupBug):
            return run_backups(
                seed, operations=bug.operations, is_busy=bug.is_busy, faults=0, table=table
            )
        return run_plan(seed, _plan_of(bug), table=table)


def _plan_of(bug: SeededBug) -> Plan:
    return Plan(
        nodes=bug.nodes,
        seconds=SECONDS,
        operations=bug.operations,
        scenario=bug.scenario,
        message_bytes=bug.message_bytes,
        terms=bug.terms,
        tuning=bug.tuning,
        moves=bug.moves,
        limits=bug.limits,
    )
