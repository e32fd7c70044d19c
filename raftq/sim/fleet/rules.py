"""Checks how workers schedule jobs in the simulator's fleet mode, from outside.

It sees only the log's deliveries, and the starts and ends of handlers. A slot is a worker's capacity for one
handler. A suspect is a message that may have crashed a worker; at a high suspicion it is isolated, which
means that it runs alone. A queue is limited if it is paused, or limits its rate or its messages in flight.

1. No message that could start waits for `WAIT_SECONDS` and two fetches beside a worker that could start it
   all that time.
2. A delivery from a limited queue starts at once. If its only limit is on the messages in flight per key, a
   worker with quick jobs may fetch ahead, and rule 1 covers those messages.
3. A worker's handlers stay within its slots, and within what their key allows.
4. An isolated suspect has a process to itself, but never the last of several. Rule 1 covers the others.
5. A worker that keeps starting jobs starves no queue and no key.

Each obstacle to a start is kept as the last time at which it applied, so one that comes and goes between two
scans still counts. A wait is measured from the latest of them.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.wire.requests import ISOLATE
from raftq.broker.queue.config import BY_KEY, QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivered
from raftq.past.accounting.times import NEVER
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.partition_model import MessageState, PartitionModel
from raftq.sim.fleet.plan import GENEROUS, WorkerPlan

SCAN_SECONDS: Final = 0.2
WAIT_SECONDS: Final = 1.5
PROMPT_SECONDS: Final = 0.05
"""The bounds of rules 1 and 2, before round trips are added."""

LEARN_SECONDS: Final = 3.0
"""A consumer follows a changed option within this time."""

LOOK_PAST: Final = 3
"""With an explicit `prefetch`, a worker must fetch past this many messages whose keys it is running."""

TURN_SECONDS: Final = 0.25
"""Queues share a slot by time. One may run quick jobs for this long, and then a long one."""

QUICK_SECONDS: Final = 0.02
"""Jobs are quick if a worker starts one this often, or one in two fetches."""
RATE_SECONDS: Final = 0.25
"""A worker measures that over this time, or over four fetches. A receive based on it may wait as long."""

OVERTAKES_MAX: Final = 20
REPEATS_MAX: Final = 3
"""How often a worker may requeue one message while none of its handlers starts or ends."""
LOOP_DELIVERIES: Final = 10
LOOP_SECONDS: Final = 2.0
"""No message is requeued that often in this time, whatever the reason."""

MessagePosition = tuple[QueueId, PartitionNumber, int]
QueueKey = tuple[QueueId, PartitionNumber | None, int]


@dataclass(eq=False)
class TrackedMessage:
    """A message that is not settled yet."""

    position: MessagePosition
    partition: PartitionModel
    key: QueueKey
    label: str = ""
    since: float | None = None
    """From when nothing but the lack of a slot has kept it from starting."""
    holding: "WorkerDelivery | None" = None
    """Its latest delivery."""
    returns: deque[float] = field(default_factory=lambda: deque(maxlen=LOOP_DELIVERIES))
    has_lost_process: bool = False
    has_succeeded: bool = False

    @property
    def state(self) -> MessageState | None:
        [subscription] = self.partition.subscriptions.values()
        return subscription.messages.get(self.position[2])

    @property
    def is_isolated(self) -> bool:
        return bool(self.holding and self.holding.suspicion >= ISOLATE)

    @property
    def may_run_alone(self) -> bool:
        return self.has_lost_process or self.is_isolated

    @property
    def may_be_kept(self) -> bool:
        """Whether its worker may keep it waiting although another worker is free. Rule 2 covers limited queues."""
        is_chosen = bool(self.holding and self.holding.worker.plan.prefetch)
        return is_chosen or self.may_run_alone or self.needs_slot

    @property
    def needs_slot(self) -> bool:
        """Whether its queue's limits let it be delivered only for a free slot."""
        config = self.partition.config
        is_for_quick_jobs = self.holding is not None and self.holding.is_for_quick_jobs
        return _limits_prefetch(config) if is_for_quick_jobs else _is_limited(config)


@dataclass(eq=False)
class WorkerDelivery:
    """One delivery of a message to a worker."""

    worker: "ObservedWorker"
    at: float
    count: int
    suspicion: int
    is_for_quick_jobs: bool = False
    ended_at: float | None = None
    overtaken: list[float] = field(default_factory=list)


class RunningHandler(NamedTuple):
    """A running handler, and the number of its process."""

    message: TrackedMessage
    at: float
    process: int


@dataclass(eq=False)
class ObservedWorker:
    """What is known of one worker or consumer."""

    name: str
    plan: WorkerPlan
    owns: Callable[[GroupId, SessionId], bool]
    full_at: float
    """When it last had no free slot."""
    is_stopping: bool = False
    is_dead: bool = False
    processes: list[int] = field(default_factory=list)
    """The handler processes that are ready."""
    running: list[RunningHandler] = field(default_factory=list)
    waiting: dict[TrackedMessage, WorkerDelivery] = field(default_factory=dict)
    """Delivered, and not started."""
    ends: deque[float] = field(default_factory=deque)
    starts: dict[QueueId, deque[float]] = field(default_factory=lambda: defaultdict(deque))
    """The times of its recent starts."""
    rounds: list[float] = field(default_factory=list)
    """The times of its starts, without those that follow the last one within `TURN_SECONDS` or a fetch."""
    repeats: Counter[TrackedMessage] = field(default_factory=Counter)
    occupied_at: float = 0.0
    """When it last had no process for a suspect."""
    disturbed_at: float = 0.0
    """When it last stopped, lost a process or had a suspect."""
    key_at: dict[QueueKey, float] = field(default_factory=lambda: defaultdict(float))
    """When it last ran as many handlers of a key as it may."""
    queue_at: dict[QueueId, float] = field(default_factory=lambda: defaultdict(float))
    """When it last ran a handler of a queue."""
    barred_at: dict[QueueId, float] = field(default_factory=lambda: defaultdict(float))
    """When its explicit prefetch, or messages that it cannot start, last kept it from fetching."""

    def isolated(self) -> int:
        """How many of its handlers are certain to run alone."""
        holdings = (run.message.holding for run in self.running if run.message.is_isolated)
        return sum(bool(latest and latest.worker is self) for latest in holdings)

    def free_slots(self) -> int:
        """Its free slots, without those that isolation takes."""
        alone = [run.process for run in self.running if run.message.may_run_alone]
        drained = sum(message.may_run_alone for message in self.waiting)
        if self.plan.processes > 1:
            drained = min(drained, max(self.plan.processes - 1 - self.isolated(), 0))
        used = Counter(run.process for run in self.running)
        free_by_process = [self.plan.concurrency - used[each] for each in self.processes if each not in alone]
        return sum(sorted(free_by_process, reverse=True)[drained:])

    def __str__(self) -> str:
        running = ", ".join(f"{run.message.label} since {run.at:.2f} s" for run in self.running)
        plan = self.plan
        return (
            f"{self.name} ({plan.kind}, {plan.slots} slots, {plan.processes} processes, prefetch "
            f"{plan.prefetch}, {'+'.join(plan.queues)}; holds {len(self.waiting)} and runs "
            f"{running or 'nothing'})"
        )


def _is_limited(config: QueueConfig) -> bool:
    return bool(config.max_in_flight_per_key) or _limits_prefetch(config)


def _limits_prefetch(config: QueueConfig) -> bool:
    """Whether even quick jobs must not be fetched ahead."""
    limits = (config.max_in_flight % GENEROUS, config.delivery_rate, config.delivery_rate_per_key)
    return any(limits) or config.paused


def _look_past(config: QueueConfig, plan: WorkerPlan) -> int:
    """Past how many messages of busy keys a worker must fetch."""
    if _is_limited(config) or config.ordering == BY_KEY:
        return 0
    return LOOK_PAST if plan.prefetch else config.max_in_flight // 16 or NEVER - 1


def _key_slots(config: QueueConfig, key: QueueKey) -> int:
    """How many handlers of a key one worker may run."""
    if config.ordering == BY_KEY:
        return 1
    if limit := config.max_in_flight_per_key:
        return limit if key[2] else max(limit, config.partitions)
    return NEVER if config.fair or config.delivery_rate_per_key or not key[2] else 1


class SchedulingRules:
    """Checks the rules. `fetch` is the time that a worker may need to get a message for a free slot."""

    def __init__(
        self, locations: PartitionLocations, clock: Callable[[], float], record: Callable[[str], None], fetch: float
    ) -> None:
        self.names: dict[QueueId, str] = {}
        self.workers: list[ObservedWorker] = []
        self.deliveries = 0
        self.violations: dict[str, str] = {}
        """The first of each kind. The run goes on after it."""
        self.unsettled: dict[QueueId, list[TrackedMessage]] = defaultdict(list)
        self._locations, self._clock, self._record, self._fetch = locations, clock, record, fetch
        self._wait_seconds_max = WAIT_SECONDS + 2 * fetch
        self._messages: dict[MessagePosition, TrackedMessage] = {}
        self._published = Counter[tuple[QueueId, PartitionNumber]]()
        self._open_since: dict[tuple[QueueId, PartitionNumber], float] = {}
        """The partitions that can deliver a message."""
        self._key_served_at: dict[QueueKey, float] = defaultdict(float)
        self._configs: dict[QueueId, list[tuple[float, QueueConfig]]] = defaultdict(list)

    def _violated(self, rule: str, text: str) -> None:
        if rule not in self.violations:
            self.violations[rule] = f"{rule}: at {self._clock():.2f} s, {text}"
            self._record(self.violations[rule])

    def _learned_at(self, queue: QueueId) -> float:
        at, _ = self._configs[queue][-1]
        return at + LEARN_SECONDS if len(self._configs[queue]) > 1 else 0

    # --- The log ---------------------------------------------------------------------------------

    def message(self, position: MessagePosition) -> TrackedMessage:
        return self._messages[position]

    def applied(self, group: GroupId, machine: QueueMachine, replies: Sequence[object]) -> None:
        """Follow an entry that the queue model has seen."""
        for queue in dict.fromkeys(each[0] for each in machine.partitions()):
            for hosted in machine.partitions_of(queue):
                where = (queue, hosted.number)
                self._follow(where, self._locations.partitions[where])
                if any(each.deliverable for each in hosted.subscriptions.values()):
                    self._open_since.setdefault(where, self._clock())
                else:
                    self._open_since.pop(where, None)
        for reply in replies:
            for result in reply.results if isinstance(reply, Delivered) else ():
                for each in result.deliveries:
                    worker = next(it for it in self.workers if it.owns(group, result.session))
                    for index, (start, stop, count) in enumerate(each.ranges):
                        suspicion = each.suspicions[index] if each.suspicions else 0
                        for offset in range(start, stop):
                            message = self._messages[each.queue, each.partition, offset]
                            self._delivered(message, WorkerDelivery(worker, self._clock(), count, suspicion))

    def _follow(self, where: tuple[QueueId, PartitionNumber], partition: PartitionModel) -> None:
        queue, number = where
        configs = self._configs[queue]
        if not configs or (not number and configs[-1][1] != partition.config):
            configs.append((self._clock(), partition.config))
        if queue not in self.names:
            return  # A system queue, or one that is being created.
        for offset in range(self._published[where], partition.next_offset):
            is_apart = partition.config.ordering == BY_KEY
            key = (queue, number if is_apart else None, partition.keys[offset])
            label = f"{self.names[queue]}/{number}/{offset}"
            message = TrackedMessage((queue, number, offset), partition, key, label)
            self._messages[message.position] = message
            self.unsettled[queue].append(message)
        self._published[where] = partition.next_offset

    def _delivered(self, message: TrackedMessage, holding: WorkerDelivery) -> None:
        if message.holding and message.holding.count == holding.count:
            return  # The receive was repeated.
        self._ended(message)
        worker, queue = holding.worker, message.position[0]
        self.deliveries += 1
        self._record(f"{worker.name} gets {message.label}, suspicion {holding.suspicion}")
        holding.is_for_quick_jobs = self._has_quick_jobs(worker, queue)
        message.holding = worker.waiting[message] = holding
        self._key_served_at[message.key] = holding.at
        if message.may_be_kept:
            message.since = None
        self._observe(worker)
        self._observe_prefetch(worker, queue)

    def _has_quick_jobs(self, worker: ObservedWorker, queue: QueueId) -> bool:
        """Whether it has lately started the queue's jobs often enough to fetch ahead."""
        measured_seconds = max(RATE_SECONDS, 4 * self._fetch)
        starts = worker.starts[queue]
        while starts and starts[0] < self._clock() - measured_seconds - RATE_SECONDS - self._fetch:
            starts.popleft()
        return len(starts) * max(QUICK_SECONDS, 2 * self._fetch) >= measured_seconds

    def _ended(self, message: TrackedMessage) -> None:
        """Record that the message's delivery, if any, is over, and check that it was not requeued needlessly."""
        holding, now = message.holding, self._clock()
        if holding is None or holding.ended_at is not None:
            return
        worker, holding.ended_at = holding.worker, now
        self._observe(worker)
        if worker.waiting.pop(message, None) is None:
            return
        if message.may_be_kept:
            message.since = None
        text = f"{worker} gave back {message.label}, which it got at {holding.at:.2f} s"
        self._record(f"{worker.name} no longer holds {message.label}")
        message.returns.append(now)
        if len(message.returns) == LOOP_DELIVERIES and now - message.returns[0] < LOOP_SECONDS:
            self._violated("busy loop", f"{text}: {LOOP_DELIVERIES} times in {LOOP_SECONDS} s")
        if self._is_excused(message, holding):
            return
        if message.needs_slot:
            self._violated("rule 2 (given back)", f"{text} from a limited queue")
        worker.repeats[message] += 1
        if worker.repeats[message] > REPEATS_MAX:
            self._violated("busy loop", f"{text}: {REPEATS_MAX + 1} times with no start or end")

    def _is_excused(self, message: TrackedMessage, holding: WorkerDelivery) -> bool:
        """Whether a crash, a shutdown, a change of options or its key can have kept it from starting."""
        worker, learned_at = holding.worker, self._learned_at(message.position[0])
        return holding.at <= max(worker.disturbed_at, worker.key_at[message.key], learned_at)

    # --- Handlers --------------------------------------------------------------------------------

    def _observe(self, worker: ObservedWorker) -> None:
        """Note the obstacles that apply now."""
        now, ends = self._clock(), worker.ends
        while ends and ends[0] < now - self._fetch:
            ends.popleft()
        messages = [run.message for run in worker.running]
        if worker.is_stopping or worker.free_slots() <= len(ends):
            worker.full_at = max(worker.full_at, now)
        is_capped = 0 < worker.plan.processes - 1 <= sum(each.may_run_alone for each in messages)
        if is_capped or len({run.process for run in worker.running}) >= len(worker.processes):
            worker.occupied_at = now
        for each in worker.waiting if is_capped else ():
            if each.may_run_alone and _key_slots(each.partition.config, each.key) == 1:
                worker.key_at[each.key] = now  # Later messages of its key wait behind it.
        if (
            worker.is_stopping
            or len(worker.processes) < worker.plan.processes
            or any(each.may_run_alone for each in messages)
            or any(latest.suspicion or each.has_lost_process for each, latest in worker.waiting.items())
        ):
            worker.disturbed_at = now
        for key, count in Counter(each.key for each in messages).items():
            worker.queue_at[key[0]] = now
            if count >= _key_slots(self._configs[key[0]][-1][1], key):
                worker.key_at[key] = now

    def _observe_prefetch(self, worker: ObservedWorker, queue: QueueId) -> None:
        if prefetch := worker.plan.prefetch:
            holdings = (each.holding for each in self.unsettled[queue])
            if sum(bool(it and it.worker is worker and not it.ended_at) for it in holdings) >= prefetch:
                worker.barred_at[queue] = self._clock()

    def started(self, worker: ObservedWorker, message: TrackedMessage, count: int, process: int) -> RunningHandler:
        """Record that a handler has started on delivery number `count` of the message."""
        now, holding = self._clock(), worker.waiting.get(message)
        self._observe(worker)
        if holding is not None and holding.count == count:
            self._check_prompt(message, holding)
            del worker.waiting[message]
            self._check_overtaken(message, holding)
            # The cluster logs each such start first, which takes a round trip.
            if holding.suspicion:
                worker.full_at = max(worker.full_at, now)
            elif not worker.rounds or now - worker.rounds[-1] >= max(self._fetch, TURN_SECONDS):
                worker.rounds.append(now)
        message.since = None
        self._record(f"{worker.name} starts {message.label}, delivery {count}")
        run = RunningHandler(message, now, process)
        worker.running.append(run)
        worker.starts[message.position[0]].append(now)
        worker.repeats.clear()
        self._observe(worker)
        self._check_running(worker, run, holding.at if holding else now)
        return run

    def finished(self, worker: ObservedWorker, run: RunningHandler) -> None:
        self._observe(worker)
        worker.running.remove(run)
        worker.ends.append(self._clock())
        worker.repeats.clear()

    def process_died(self, worker: ObservedWorker, process: int) -> None:
        """Record a handler process's death, before `finished`. The pool may run its messages again, each alone."""
        worker.processes.remove(process)
        for message, _, where in worker.running:
            if where == process:
                message.has_lost_process = True
                if (latest := message.holding) and latest.worker is worker and latest.ended_at is None:
                    worker.waiting[message] = latest

    def _check_running(self, worker: ObservedWorker, run: RunningHandler, delivered_at: float) -> None:
        message, key = run.message, run.message.key
        text = f"{message.label} started in {worker}"
        beside = [each.message for each in worker.running if each.process == run.process]
        if len(beside) > worker.plan.concurrency:
            self._violated("rule 3 (slots)", f"{text}, beyond its slots")
        configs = self._configs[key[0]]
        known = sum(at < delivered_at - LEARN_SECONDS for at, _ in configs)
        allowed = max(_key_slots(config, key) for _, config in configs[max(known - 1, 0) :])
        if sum(each.message.key == key for each in worker.running) > allowed:
            self._violated("rule 3 (key)", f"{text}, and its key allows {allowed} at once")
        for each in beside if worker.plan.processes and len(beside) > 1 else ():
            if (latest := each.holding) and latest.worker is worker and latest.suspicion >= ISOLATE:
                self._violated("rule 4", f"{text}; the suspect {each.label} shares its process")
        if 1 < worker.plan.processes <= worker.isolated():
            self._violated("rule 4 (last process)", f"{text}, so suspects occupy every process")

    def _check_prompt(self, message: TrackedMessage, holding: WorkerDelivery) -> None:
        is_late = self._clock() - holding.at > PROMPT_SECONDS + self._fetch
        needs_slot = message.needs_slot or holding.worker.plan.prefetch == 0
        if is_late and needs_slot and not self._is_excused(message, holding):
            self._violated(
                "rule 2 (waits)",
                f"{message.label} needed a free slot, but has waited since {holding.at:.2f} s in {holding.worker}",
            )

    def _check_overtaken(self, message: TrackedMessage, holding: WorkerDelivery) -> None:
        worker, now = holding.worker, self._clock()
        for other, latest in worker.waiting.items():
            if latest.at >= holding.at or other.key[0] != message.key[0] or other.may_run_alone:
                continue
            times = latest.overtaken = [at for at in latest.overtaken if at > worker.key_at[other.key]]
            if not times or now - times[-1] >= self._fetch:
                times.append(now)
            if len(times) > OVERTAKES_MAX and now - times[0] > self._wait_seconds_max:
                self._violated(
                    "rule 5 (key)",
                    f"{other.label} was passed over {len(times)} times since {times[0]:.2f} s, "
                    f"while its key was free, in {worker}",
                )

    # --- Waiting messages ------------------------------------------------------------------------

    def scan(self) -> None:
        """Check all waiting messages. Call this every `SCAN_SECONDS`."""
        live = [each for each in self.workers if not each.is_dead]
        for worker in live:
            self._observe(worker)
            for message, holding in worker.waiting.items():
                if (state := message.state) and state.is_unacked:
                    self._check_prompt(message, holding)
        for queue, name in self.names.items():
            ready = list(self._ready(queue))
            for worker in live:
                if ready and name in worker.plan.queues and not worker.is_stopping:
                    self._observe_prefetch(worker, queue)
                    self._check_waits(worker, queue, ready)

    def _ready(self, queue: QueueId) -> Iterator[tuple[TrackedMessage, float, ObservedWorker | None]]:
        """The messages that could start, each with since when, and with the worker that has it."""
        unsettled, in_flight = [], Counter[QueueKey]()
        for message in self.unsettled[queue]:
            state = message.state
            if state and state.is_unacked:
                in_flight[message.key] += 1
            else:
                self._ended(message)
            if not (state and state.ended):
                unsettled.append(message)
            elif not message.has_succeeded:
                self._violated("lost", f"{message.label} was {state.ended}, and no handler did it")
        self.unsettled[queue], keys = unsettled, set()
        for message in unsettled:
            latest = message.holding
            holder = latest.worker if latest and latest.ended_at is None else None
            is_behind = message.partition.config.ordering == BY_KEY and message.key in keys
            keys.add(message.key)
            since = None if is_behind else self._since(message, holder, in_flight[message.key])
            message.since = since
            if since is not None:
                yield message, since, holder

    def _since(self, message: TrackedMessage, holder: ObservedWorker | None, in_flight: int) -> float | None:
        config, state = message.partition.config, message.state
        since = max(message.since or self._clock(), self._learned_at(message.position[0]))
        if holder is not None:
            is_waiting = message in holder.waiting and not (holder.is_dead or config.paused)
            if holder.plan.kind != "consumer":  # Key order includes a worker's own.
                since = max(since, holder.key_at[message.key])
            return since if is_waiting else None
        open_since = self._open_since.get(message.position[:2])
        if open_since is None or (state and state.due > message.partition.ticked):
            return None
        if config.max_in_flight_per_key or config.delivery_rate_per_key:
            limit = config.max_in_flight_per_key or NEVER
            if in_flight >= (limit if message.key[2] else max(limit // config.partitions, 1)):
                return None
            since = max(since, self._key_served_at[message.key])
        return max(since, open_since) if _is_limited(config) else since

    def _check_waits(
        self, worker: ObservedWorker, queue: QueueId, ready: list[tuple[TrackedMessage, float, ObservedWorker | None]]
    ) -> None:
        now, config = self._clock(), self._configs[queue][-1][1]
        look_past, recently = _look_past(config, worker.plan), now - SCAN_SECONDS
        obstacles, is_ahead = 0, True
        for message, ready_since, holder in sorted(ready, key=lambda each: each[2] is not worker):
            since = max(ready_since, worker.key_at[message.key])
            if message.may_run_alone:
                since = max(since, worker.occupied_at)
            if message.may_run_alone and worker.occupied_at > recently:
                obstacles += NEVER * (holder is None)
            elif worker.key_at[message.key] > recently:
                obstacles += 1
            elif holder is worker:
                barred_at = min(worker.barred_at[queue], worker.waiting[message].at)
                self._check_wait(worker, message, max(since, barred_at), holder)
            elif holder is None or not message.may_be_kept:
                if is_ahead and obstacles > look_past:
                    worker.barred_at[queue] = now
                is_ahead &= holder is not None
                self._check_wait(worker, message, max(since, worker.barred_at[queue]), holder)

    def _check_wait(
        self, worker: ObservedWorker, message: TrackedMessage, since: float, holder: ObservedWorker | None
    ) -> None:
        overdue = self._clock() - self._wait_seconds_max
        if since > overdue:
            return
        if worker.full_at < overdue:
            kind, where = "on the server", "on the server"
            if holder is not None:
                kind = "in a worker"
                where = "in that worker" if holder is worker else f"in {holder}"
            self._violated(
                f"rule 1 ({kind})",
                f"{message.label} could start since {since:.2f} s, and {worker} has had a free "
                f"slot since {worker.full_at:.2f} s; the message is {where}",
            )
        if holder not in {None, worker}:
            return
        if (latest := message.holding) and latest.worker is not worker:
            since = max(since, latest.ended_at or 0)
        since = max(since, worker.queue_at[message.key[0]], worker.disturbed_at)
        rounds = 2 * len(worker.plan.queues)
        if len(worker.rounds) >= rounds and worker.rounds[-rounds] > since + self._wait_seconds_max:
            self._violated(
                "rule 5 (queue)",
                f"{message.label} could start since {since:.2f} s, but {worker} has run nothing of "
                f"its queue, and started others at least {rounds} times since "
                f"{worker.rounds[-rounds]:.2f} s",
            )
