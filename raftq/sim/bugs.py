"""The table of deliberate bugs for `raftq simulate --bug`, which proves that the simulator's checkers work.

It gives each bug the scenario that exposes it, and the violation that must be reported.

Each bug breaks one rule of a correct implementation. `faults/mutations.py` injects it on all nodes.
Most need several events in a particular order, which the scenario arranges; the seed varies their
timing. A bug that mistakes a slow node for a dead one needs no scenario, only slow hardware (`progress/`).
A bug counts as found only if the run reports its expected violation.
"""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.limits import KIB, SECOND
from raftq.log.host.identity import group_directory
from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes
from raftq.sim.ageing.run import AgeingPlan, run_ageing
from raftq.sim.append_scenario import key_changes_beside_old_leader, transactions_share_commits, writers_compete
from raftq.sim.backups.operations import KILL_RESTORE, MORE_BACKUPS
from raftq.sim.backups.verification import DRILL, ROLL_BACK
from raftq.sim.checks.coverage import APPENDS, PIPELINE, PROMOTION, RESTORE
from raftq.sim.delivery_scenario import (
    key_has_more_than_its_limit,
    leader_changes_with_empty_bucket,
    requeued_message_comes_first,
    urgent_message_leads_its_key,
)
from raftq.sim.deployment.setup import ClusterSetup
from raftq.sim.failover import run_failover, run_failover_scenario
from raftq.sim.faults.mutations import planted
from raftq.sim.faults.plan import LOSE_END
from raftq.sim.feature_mix import FeatureMix
from raftq.sim.fleet.plan import FleetPlan, PlannedJob, Restart, WorkerPlan
from raftq.sim.fleet.run import run_fleet
from raftq.sim.kept_scenario import incomplete_replica_is_asked_to_lead, power_fails_after_copy
from raftq.sim.outage_scenario import OUTAGE_PLANS, OutagePlan, run_outages
from raftq.sim.progress.backups import run_backups
from raftq.sim.progress.conditions import Conditions
from raftq.sim.progress.run import run_progress
from raftq.sim.quiet_scenario import quiet_leader_fails
from raftq.sim.reader_scenario import reader_stays_with_old_leader
from raftq.sim.removal_scenario import keys_are_removed, keys_are_removed_under_size_limit
from raftq.sim.run import SimPlan, SimResult, run_plan
from raftq.sim.scenario import Scenario, ScenarioDriver
from raftq.sim.workloads.hogs import SLOW, STALLED, UPLOADING, HogLoad

SMALL_SEGMENTS = Tuning(sizes=Sizes(segment_bytes_first=64 * KIB, segment_bytes_max=64 * KIB))
QUICK_ERASURE = replace(SMALL_SEGMENTS, erase_within_us=2 * SECOND)
QUICK_EXPIRY = replace(QUICK_ERASURE, expire_us=SECOND // 10)
SHORT_AGEING = AgeingPlan(("jobs",), rounds=16, rounds_max=16)
QUEUE_CHURN = SHORT_AGEING._replace(kinds=("queues",), has_old_messages=False)


class BusyBackups(NamedTuple):
    """A run of backups on slow hardware, in which queues come and go faster than a backup can be taken."""

    conditions: Conditions = Conditions(client_round_trip=0.04)


class FailoverPlan(NamedTuple):
    """The faults of a run of the failover mode: kinds in their order, or a scenario."""

    kinds: tuple[str, ...] = ()
    scenario: Scenario | None = None


BugRun = SimPlan | Conditions | BusyBackups | FleetPlan | FailoverPlan | AgeingPlan | OutagePlan
"""The type selects the mode. `Conditions` is slow hardware, `FleetPlan` job workers, `AgeingPlan` a leak check."""

_UNRELATED: Final = (
    "at 1.000000 s: a callback raised: KeyError(1) (raftq/log/host/group.py:1)",
    "timed out after 60 s waiting for enough operations",
)
"""How a run reports a crash and a hang, which nearly any mistake can cause."""


@dataclass(frozen=True, slots=True)
class Bug:
    """The run that exposes a bug, and the violation with which the responsible checker reports it.

    `expected` is a regular expression for the beginning of that violation. Any other violation
    proves nothing about the checker: a crash, for example, ends a run even if the checker is broken.

    Raises: ValueError if `expected` also matches a crash or a hang.
    """

    run: BugRun
    expected: str

    def __post_init__(self) -> None:
        if any(re.match(self.expected, violation) for violation in _UNRELATED):
            raise ValueError(f"{self.expected!r} must match only the violation of one checker")

    def is_found_in(self, result: SimResult) -> bool:
        return any(re.match(self.expected, violation) for violation in result.violations)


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
    """A follower is killed right after a sync and recovers; power fails before it writes again.

    It recovers twice, because only the second recovery deletes the tail's previous copy.
    """
    for _ in range(30):
        follower = driver.others(await driver.leader())[0]
        await driver.just_synced(follower)
        for _ in range(2):
            driver.kill(follower)
            driver.restart(follower)
            await driver.check_recovery(follower)
        driver.power_loss(follower)
        driver.restart(follower)
        await driver.check_recovery(follower)
        await driver.pause(0.1, 0.2)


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
            driver.stall(node, 0.015)
        await driver.pause(1.5, 2.5)
        driver.power_loss(*driver.nodes)
        await driver.pause(0.5, 0.6)
        driver.restart(*driver.nodes)
        await driver.check_recovery(*driver.nodes)


async def deposed_leader_returns(driver: ScenarioDriver) -> None:
    """An isolated leader with an uncommitted tail is replaced, then rejoins on new connections.

    It has two successors. The second one's first append does not match the deposed leader's log,
    so a heartbeat arrives while the tail is still there.
    """
    group = METADATA_GROUP
    for _ in range(5):
        old = await driver.leader(group)
        others = driver.others(old)
        await driver.pause(0.3, 0.8)
        driver.cut(old, others)
        await driver.command(old, 5)
        first = await driver.new_leader(old, seconds=2.0, group=group)
        if first is not None:
            second = driver.others(old, first)[0]
            await driver.pause(0.1, 0.15)
            driver.transfer(first, second)
            await driver.leads(second, group, seconds=0.5)
        driver.reset(old, others)
        driver.heal()
        await driver.pause(0.5, 0.8)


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
    """One of the leader's syncs fails, and soon afterwards it loses power."""
    for _ in range(6):
        await driver.pause(0.5, 0.8)
        leader = await driver.leader(METADATA_GROUP)
        driver.fail_next_sync(leader)
        await driver.command(leader, 1)
        await driver.pause(0.001, 0.03)
        driver.power_loss(leader)
        await driver.pause(0.3, 0.5)
        driver.heal()
        await driver.check_recovery(leader)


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
    are overwritten, and it leads again. Just before the follower's sync from the old term finishes,
    the leader appends entries that reach only one other node.
    """
    group, stall_seconds = METADATA_GROUP, 2.0
    loop = driver.cluster.loop
    for _ in range(6):
        old = await driver.leader(group)
        await driver.pause(0.1, 0.3)
        slow, *rest = driver.others(old)
        driver.stall(slow, stall_seconds, times=1, where=group_directory(group))
        stall_ends = loop.time() + stall_seconds
        driver.cut(old, rest)
        await driver.command(old, 25)
        new = await driver.new_leader(old, seconds=1.0, group=group)
        if new is not None:
            driver.reset(old, rest)
            for node in rest:
                driver.reconnect(old, node)
            # A transfer needs the transferee to have reported an intact log in this term.
            await driver.pause(0.3, 0.4)
            driver.transfer(new, old)
            if await driver.leads(old, group, seconds=0.3):
                await asyncio.sleep(stall_ends - 0.1 - loop.time())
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
    """The metadata group's disks stall while a partition is fenced to move to another group."""
    for _ in range(5):
        await driver.just_fenced()
        for node in driver.nodes:
            driver.stall(node, 0.8, times=1, where=group_directory(METADATA_GROUP))
        await driver.pause(1.0, 1.5)


async def copying_is_slow(driver: ScenarioDriver) -> None:
    """All syncs are slow, so that publishes arrive after a moving partition is copied and before it is fenced."""
    for node in driver.nodes:
        driver.stall(node, 0.03)
    await driver.pause(8.0, 10.0)


async def follower_freezes_before_leader(driver: ScenarioDriver) -> None:
    """A follower freezes again and again. Then the leader does, and that follower's vote is needed."""
    leader = await driver.leader()
    follower = driver.others(leader)[0]
    for _ in range(3):
        await driver.freeze(follower, 4.0)
        await driver.pause(1.0, 1.2)
    await driver.pause(3.0, 3.5)
    await driver.freeze(await driver.leader(), 5.0)


async def same_leader_keeps_failing(driver: ScenarioDriver) -> None:
    """One node is made the leader of every group and then freezes, again and again."""
    victim = driver.choose.choice(driver.nodes)
    for _ in range(4):
        for node in driver.others(victim):
            driver.transfer(node, victim)
        await driver.pause(1.0, 1.2)
        await driver.freeze(victim, 4.0)
        await driver.pause(1.0, 1.2)


async def nothing_fails(driver: ScenarioDriver) -> None:
    """The workload alone exposes the bug."""
    await driver.pause(8.0, 10.0)


_plan = partial(SimPlan, nodes=3, seconds=20, operations=600)
_light = partial(_plan, operations=50)
"""For a bug that needs little of the usual workload."""
_short = partial(_plan, groups=1, seconds=8, operations=240)
"""For a bug that needs only one group of queues, and little time after its scenario."""


def _copying(workload: str, action: str, *mishaps: str) -> SimPlan:
    """A short run without faults, which copies this workload. The pipeline is busy, so the copy has jobs."""
    return _light(seconds=12, faults=0, mix=FeatureMix(workload, action, mishaps, pace=1.5))


def _filtering(*, has_users: bool = False) -> SimPlan:
    """A short run of one node without faults, which has filters and a busy topic."""
    mix = FeatureMix(None, None, pace=1.0, has_filters=True)
    return _light(nodes=1, seconds=8, faults=0, setup=ClusterSetup(has_users), mix=mix)


def _seeking(*, has_filters: bool = False) -> SimPlan:
    """A run of one node without faults, in which a subscription seeks."""
    mix = FeatureMix(None, None, has_seeks=True, has_filters=has_filters)
    return _light(nodes=1, seconds=30, faults=0, setup=ClusterSetup(), mix=mix)


def _deep() -> SimPlan:
    """A short run of one node without faults, with busy queues that exceed the shrunk thresholds of `bounds.py`."""
    mix = FeatureMix(None, None, pace=1.0, is_deep=True)
    return _light(nodes=1, seconds=10, faults=0, setup=ClusterSetup(), mix=mix)


def _hogging(kind: str, *, nodes: int = 1, seconds: int = 20, budget: int = 256 * KIB) -> SimPlan:
    """A run without faults, with a small budget for buffers, and clients of one kind that hog it throughout."""
    hogs = partial(HogLoad, kinds=(kind,), stall_seconds=(seconds,))
    return _light(nodes=nodes, groups=1, seconds=seconds, faults=0, buffer_bytes=budget, hogs=hogs)


# The violations that several bugs are expected to cause.
_REPLICA: Final = r"group \d+: \w+ as replica \d+"
_UNSYNCED_ACK: Final = _REPLICA + r" acknowledges index \d+, which is in write"
_NO_QUORUM: Final = _REPLICA + r" committed index \d+, but replicas acknowledged only"
_LOST_IN_CRASH: Final = _REPLICA + r" acknowledged index \d+; after a restart|group \d+: \w+ lost synced data"
_MISSING_BATCH: Final = r"\w+ failed with ProtocolError: messages were delivered without a batch"
_NO_MAJORITY: Final = r"group \d+: acknowledged messages are on no majority of disks"
_STAYS_QUIET: Final = r"\w+ stays quiet in group \d+ without a leader"
_NO_SUBSCRIPTION: Final = r"a partition lacked \S+, or expired it during use"
_SLOW_FAILOVER: Final = r"[\w -]+, begun at .* have been a fast, connected majority"
_LATE_CALL: Final = r"[\w' -]+, begun at .*, did not end within its bound"
_MANY_ELECTIONS: Final = r"group \d+ had \d+ elections"
_FREE: Final = r"\(\d+, \d+\): offset \d+ of \S+ is free, but "
_STALLED: Final = _FREE + "(nothing is deliverable|a receive got nothing)"
_OVERTAKEN: Final = _FREE + "lower priorities went first"
_GROWING: Final = r"still growing after \d+ rounds: .*"

KNOWN_BUGS: Final[dict[str, Bug]] = {
    "ack-before-fsync": Bug(_plan(scenario=power_fails_everywhere), _UNSYNCED_ACK),
    "vote-not-synced": Bug(_plan(scenario=voter_forgets), _REPLICA + r" votes in term \d+ by write"),
    "recovered-tail-not-synced": Bug(
        _short(scenario=power_fails_after_recovery, message_bytes=4_000, terms=60), _LOST_IN_CRASH
    ),
    "completion-by-index": Bug(_plan(scenario=tail_is_replaced_while_syncing, operations=2_000), _UNSYNCED_ACK),
    "completion-for-other-file": Bug(
        _plan(scenario=power_fails_while_rolling, message_bytes=10_000, tuning=SMALL_SEGMENTS), _LOST_IN_CRASH
    ),
    "heartbeat-commit-unchecked": Bug(_plan(scenario=deposed_leader_returns), _REPLICA + " committed a different log"),
    "duplicate-answered-early": Bug(
        _plan(scenario=client_repeats_to_deposed_leader), r"\S+ was \w+ at Position.*, where \S+ was before"
    ),
    "no-dedup": Bug(_plan(scenario=responses_are_lost), r"\S+ was \w+ at Position.*, and before at"),
    "durable-end-ignored": Bug(
        SimPlan(nodes=3, seconds=8, operations=200, faults=2, kinds=(LOSE_END,)),
        _REPLICA + " has lost the end of its log, and starts as if whole",
    ),
    "failed-sync-repeated": Bug(_plan(scenario=sync_fails_before_power), _LOST_IN_CRASH),
    "truncates-what-agrees": Bug(
        _plan(scenario=link_breaks_while_disk_is_slow, message_bytes=100_000, operations=1_500),
        _REPLICA + r" truncates index \d+, which .* has committed",
    ),
    "older-replies-counted": Bug(_plan(scenario=reply_outlives_its_term, nodes=5, terms=60), _NO_QUORUM),
    "change-before-no-op": Bug(
        _plan(scenario=leaders_change_while_members_do, terms=60),
        _REPLICA + " changes the membership before an entry of its own term",
    ),
    "no-pre-vote": Bug(_short(scenario=deaf_node_campaigns, operations=20), r"group \d+ went through \d+ terms"),
    "unfence-on-timeout": Bug(
        _plan(scenario=decision_is_slow, moves=True), r"move \d+ has put .* into service in two groups"
    ),
    "last-batches-skipped": Bug(
        _plan(scenario=copying_is_slow, operations=2_000, moves=True), "acknowledged message lost|" + _MISSING_BATCH
    ),
    "refill-on-election": Bug(
        _plan(scenario=leader_changes_with_empty_bucket), r"\(\d+, \d+\): default had \d+ deliveries in"
    ),
    "slot-not-counted": Bug(
        _plan(scenario=key_has_more_than_its_limit), r"\(\d+, \d+\): key \d+ has \d+ messages in flight"
    ),
    "prediction-skips-requeued": Bug(
        _plan(scenario=requeued_message_comes_first), r"\w+ as replica \d+ responded early .*, but applying it gave"
    ),
    "answered-before-commit": Bug(_plan(scenario=nothing_fails), _NO_QUORUM),
    "quiet-after-step-down": Bug(_plan(scenario=quiet_leader_fails), _STAYS_QUIET),
    "quiet-without-beats": Bug(_plan(scenario=quiet_leader_fails), _STAYS_QUIET),
    "end-not-confirmed": Bug(
        _plan(scenario=reader_stays_with_old_leader), r"a pass beside \w+ missed acknowledged offset"
    ),
    "pass-chases-end": Bug(_plan(scenario=nothing_fails), "a pass went on to .*, which was sent after it began"),
    "latest-at-first-read": Bug(
        _plan(scenario=nothing_fails), r"a reader of \S+ missed what was sent after it was opened"
    ),
    "error-drops-batch": Bug(_plan(scenario=nothing_fails), "an error moved a reader"),
    "cursor-by-name": Bug(_plan(scenario=nothing_fails), "a cursor was committed into another queue"),
    "close-leaves-waiting": Bug(_plan(scenario=nothing_fails), r"a closed reader of \S+ is still waiting"),
    "duplicates-unmarked": Bug(_plan(scenario=nothing_fails), r"a message and its retry in \S+ have duplicate="),
    "subscribed-in-part": Bug(
        _plan(scenario=nothing_fails, moves=True),
        r"\S+ got a message before every partition had it|" + _NO_SUBSCRIPTION,
    ),
    "polls-are-no-use": Bug(_plan(scenario=nothing_fails), _NO_SUBSCRIPTION),
    "kept-file-unsynced": Bug(
        _plan(scenario=power_fails_after_copy, old_messages=True),
        r"\w+ lost kept messages of group \d+ on a sound disk",
    ),
    "incomplete-leads": Bug(
        _plan(scenario=incomplete_replica_is_asked_to_lead, old_messages=True),
        r"\w+ as replica \d+ leads group \d+ without all kept messages",
    ),
    "loss-reads-as-gap": Bug(
        _short(scenario=incomplete_replica_is_asked_to_lead, old_messages=True, operations=80),
        "a read skipped the old messages|" + _MISSING_BATCH,
    ),
    "snapshot-discards-log": Bug(OUTAGE_PLANS["different stretches"], _NO_MAJORITY),
    "unconfirmed-entries-dropped": Bug(OUTAGE_PLANS["unknown commit"], _NO_MAJORITY),
    "passing-without-majority": Bug(OUTAGE_PLANS["unknown commit, passing"], _NO_MAJORITY),
    "own-pause-blames-peers": Bug(FailoverPlan(scenario=follower_freezes_before_leader), _SLOW_FAILOVER),
    "failures-pass-for-slowness": Bug(FailoverPlan(scenario=same_leader_keeps_failing), _SLOW_FAILOVER),
    "no-tunnels": Bug(FailoverPlan(("cut_link",) * 2), _SLOW_FAILOVER),
    "fixed-silence-limit": Bug(Conditions.parse("groups=1 client_round_trip=700ms"), _LATE_CALL),
    "small-response-waits": Bug(_hogging(SLOW, budget=1024 * KIB), "small " + _SLOW_FAILOVER),
    "upload-not-reported": Bug(Conditions.parse("groups=1 client_mbit=4 message=400KB"), _LATE_CALL),
    "fixed-attempt-limit": Bug(Conditions.parse("groups=1 client_mbit=4 message=4MB"), _LATE_CALL),
    "last-copy-pruned": Bug(_copying(PIPELINE, RESTORE, ROLL_BACK), "prune has deleted the last complete copy"),
    "prune-needs-space": Bug(_copying(PIPELINE, RESTORE, MORE_BACKUPS), "prune cannot free space"),
    "churn-fails-backup": Bug(BusyBackups(), "a backup has lost a cut"),
    "churn-stalls-standby": Bug(BusyBackups(), "the mirror has lost a cut"),
    "copy-shares-dead-letters": Bug(_copying(PIPELINE, RESTORE, DRILL), r"[\w -]+ has .* in .*'dead': \d+.*: it "),
    "restore-takes-sends": Bug(
        _copying(PIPELINE, RESTORE, KILL_RESTORE), "during restore: QueueNotEmpty: a client has sent to queue"
    ),
    "skipped-batches-visible": Bug(
        _copying(APPENDS, PROMOTION),
        r"the copy by promotion: in \S+, (a reader|read_key of .*) has .*, which is not in the prefix",
    ),
    "transfer-without-evidence": Bug(Conditions.parse("groups=1 sync=500ms onset=1"), r"group \d+ had \d+ transfers"),
    "fixed-election-timeout": Bug(Conditions.parse("groups=1 cpu=0.1 cpu_period=1 onset=1"), _MANY_ELECTIONS),
    "arrival-is-silence": Bug(Conditions.parse("groups=1 mbit=4 message=1MB onset=1"), _MANY_ELECTIONS),
    "busy-worker-keeps-jobs": Bug(
        FleetPlan(
            {"q": {}},
            [WorkerPlan(("q",))] * 2,
            [PlannedJob(2, "q", 30 if number == 150 else 0.01) for number in range(301)],
        ),
        r"rule 1 \(in a worker\)",
    ),
    "limited-without-slot": Bug(
        FleetPlan(
            {"reports": {}, "mails": {"delivery_rate": "12/m"}},
            [WorkerPlan(("reports", "mails"))],
            [PlannedJob(0, "reports", 2)] * 25 + [PlannedJob(0, "mails", 0.01)] * 10,
        ),
        r"rule 2 \(waits\)",
    ),
    "overdue-loses-key": Bug(
        FleetPlan(
            {"q": {"max_in_flight_per_key": 1, "max_handling_time": 1}},
            [WorkerPlan(("q",), concurrency=4)],
            [PlannedJob(1, "q", 6, b"a"), PlannedJob(1, "q", 0.1, b"a")],
        ),
        r"rule 3 \(key\)",
    ),
    "suspect-takes-worker": Bug(
        FleetPlan(
            {"q": {}},
            [WorkerPlan(("q",), concurrency=2, processes=3)],
            [PlannedJob(1, "q", 10)] * 2 + [PlannedJob(10, "q", 0.1)] * 20,
            [Restart(3, 0), Restart(7, 0)],
        ),
        r"rule 1 \(in a worker\)",
    ),
    "hot-key-fills-buffer": Bug(
        FleetPlan(
            {"q": {"partitions": 1}},
            [WorkerPlan(("q",), concurrency=4, prefetch=0)],
            [PlannedJob(1, "q", 0.1, b"hot")] * 60 + [PlannedJob(2, "q", 0.1, b"cold")],
        ),
        r"rule 1 \(on the server\)",
    ),
    "suspects-take-all-processes": Bug(
        FleetPlan(
            {"q": {}},
            [WorkerPlan(("q",), processes=2)],
            [PlannedJob(1, "q", 10)] * 2 + [PlannedJob(10, "q", 0.1)] * 5,
            [Restart(3, 0), Restart(7, 0)],
        ),
        r"rule 4 \(last process\)",
    ),
    "first-queue-first": Bug(
        FleetPlan(
            {"a": {}, "b": {}}, [WorkerPlan(("a", "b"))], [PlannedJob(0, "a", 0.1)] * 80 + [PlannedJob(1, "b", 0.1)]
        ),
        r"rule 5 \(queue\)",
    ),
    "lost-update": Bug(_light(scenario=writers_compete), "lost update: "),
    "false-conflict": Bug(_light(scenario=writers_compete), "false conflict at offset"),
    "conflict-not-confirmed": Bug(_light(scenario=key_changes_beside_old_leader), "false conflict at offset"),
    "key-read-not-confirmed": Bug(_light(scenario=key_changes_beside_old_leader), "wrong read: "),
    "member-fails-with-group": Bug(_light(scenario=transactions_share_commits), "false abort: "),
    "member-commits-with-group": Bug(_light(scenario=transactions_share_commits), "stored twice: "),
    "removes-live-message": Bug(_light(scenario=keys_are_removed), "a live message was removed"),
    "deleted-key-returns": Bug(_light(scenario=keys_are_removed), "a removed message has returned: a read of"),
    "size-limit-counts-removed": Bug(
        _light(scenario=keys_are_removed_under_size_limit, nodes=1, groups=1, tuning=QUICK_EXPIRY), "expired too early"
    ),
    "pass-never-ends": Bug(_light(scenario=keys_are_removed), "a pass over .* does not end"),
    "pass-misses-key": Bug(_light(scenario=keys_are_removed), "a reader of .* has missed"),
    "erasure-skips-kept-files": Bug(
        _light(scenario=keys_are_removed, nodes=1, groups=1, tuning=QUICK_ERASURE), "erased_before is false"
    ),
    "empty-words-skipped": Bug(_filtering(), "(a |an un)wanted message has Status"),
    "stored-match-missed": Bug(_filtering(), "a wanted stored message has Status"),
    "old-ack-settles": Bug(_seeking(), r"after a seek, \w+ has \d+ settled"),
    "seek-misses-a-match": Bug(_seeking(has_filters=True), r"after a seek, \w+ has \d+ settled"),
    "seek-misses-partitions": Bug(_seeking(), "a confirmed seek has not reached"),
    "growth-drops-filter": Bug(_filtering(), r"matching-\w+ was created without its filter"),
    "receive-recreates-unfiltered": Bug(_filtering(), r"matching-selector\S+ was created without its filter"),
    "letter-returns-to-all": Bug(_filtering(), r"\S+ got another's dead letter"),
    "grant-covers-others": Bug(_filtering(has_users=True), r"\S+ was allowed to use"),
    "window-stalls-keys": Bug(_deep(), _STALLED),
    "urgent-not-scanned": Bug(_deep(), _OVERTAKEN),
    "priority-covers-run": Bug(_light(scenario=urgent_message_leads_its_key, nodes=1), _OVERTAKEN),
    "release-stops-at-oldest": Bug(SHORT_AGEING, _GROWING + "group-1/segment"),
    "columns-not-folded": Bug(SHORT_AGEING, _GROWING + r"MessageColumn\._values"),
    "client-keeps-queues": Bug(QUEUE_CHURN, _GROWING + r"AsyncClient\._producers"),
    # With users, the pending timers of a correct node still grow after 16 rounds, and level off before 24.
    "node-keeps-queues": Bug(QUEUE_CHURN._replace(has_users=True, rounds_max=32), _GROWING + r"Guard\._allowed"),
    "delivery-without-reservation": Bug(_hogging(STALLED), r"\w+ holds \d+ bytes of unsent"),
    "reservation-leaked": Bug(_hogging(STALLED, nodes=3, seconds=4), r"\w+ still counts \d+ remote response bytes"),
    "stalled-client-kept": Bug(_hogging(STALLED), _SLOW_FAILOVER + ".* hold up its memory"),
    "slow-client-dropped": Bug(_hogging(SLOW), r"\w+ broke its busy connection"),
    "upload-not-counted": Bug(_hogging(UPLOADING), r"\w+ holds \d+ bytes of \d+ large requests"),
}
"""A bug's mutation has the same name with underscores, unless it is in `_OTHER_MUTATION_NAMES`."""

BUGS: Final[Mapping[str, BugRun]] = MappingProxyType({name: bug.run for name, bug in KNOWN_BUGS.items()})
"""The run that exposes each bug."""

_OTHER_MUTATION_NAMES: Final = {
    "vote-not-synced": "vote_unsynced",
    "recovered-tail-not-synced": "recovered_tail_unsynced",
    "change-before-no-op": "change_before_noop",
}


def run_bug(name: str, seed: int, *, inject: bool = True, table: bool = False) -> SimResult:
    """Run a bug's scenario. With `inject=False` the bug is left out, and the run must be clean."""
    run, mutation = BUGS[name], _OTHER_MUTATION_NAMES.get(name, name.replace("-", "_"))
    with planted(mutation) if inject else planted():
        if isinstance(run, Conditions):
            return run_progress(seed, run, table=table)
        if isinstance(run, FailoverPlan) and run.scenario is not None:
            return run_failover_scenario(seed, run.scenario, table=table)
        if isinstance(run, FailoverPlan):
            return run_failover(seed, run.kinds, table=table)
        if isinstance(run, OutagePlan):
            return run_outages(seed, run, table=table)
        if isinstance(run, AgeingPlan):
            return run_ageing(seed, run, table=table)
        if isinstance(run, FleetPlan):
            return run_fleet(seed, run, table=table)
        if isinstance(run, BusyBackups):
            return run_backups(seed, run.conditions, is_busy=True, table=table)
        return run_plan(seed, run, table=table)
