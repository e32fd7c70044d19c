"""Boards of some nodes over links made of memory, and a clock that is a number."""

from random import Random

from raftq.broker.presence import facts
from raftq.broker.presence.replica import TICK_US, StatusReplica

SECOND = 1_000_000
STEP = 1_000
NAMES = ("n1", "n2", "n3")


def load(connections=0, **changes):
    """What a node would have on the board."""
    values = facts.NodeLoadFact(connections, 0, 0, 0, 0, 0, 0.0, 0.0, 0.0)._replace(**changes)
    return {facts.LOAD: list(values)}


class PresenceCluster:
    """`frames` counts what each node has sent; `meddle` may change, drop (None) or add messages."""

    def __init__(self, *names, seed=1, delay=STEP):
        self.names = names or NAMES
        self.now = 5 * SECOND
        self.delay = delay
        self.boards = {}
        self.restarts = []
        self.frames = dict.fromkeys(self.names, 0)
        self.bytes = 0
        self.down = set()
        self.meddle = lambda sender, to, body: body
        self._random = Random(seed)
        self._on_the_way = []
        for name in self.names:
            self.start(name)

    def start(self, name):
        draw = Random(self._random.getrandbits(64))
        self.boards[name] = StatusReplica(
            name,
            self.names,
            monotonic=lambda: self.now,
            random_below=draw.randrange,
            send=lambda to, body: self._send(name, to, body),
            on_restart=lambda reason: self.restarts.append((name, reason)),
        )
        self.down.discard(name)

    def _send(self, sender, to, body):
        self.frames[sender] += 1
        self.bytes += len(body)
        body = self.meddle(sender, to, body)
        if body is not None and self.linked(sender, to):
            self._on_the_way.append((self.now + self.delay, sender, to, body))

    def linked(self, one, other):
        return one != other and not self.down & {one, other}

    def run(self, seconds):
        for _ in range(int(seconds * SECOND / STEP)):
            self.now += STEP
            due = [each for each in self._on_the_way if each[0] <= self.now]
            self._on_the_way = [each for each in self._on_the_way if each[0] > self.now]
            for _, sender, to, body in due:
                if self.linked(sender, to):
                    self.boards[to].receive(sender, memoryview(body))
            if self.now % TICK_US == 0:
                for name in self.names:
                    if name not in self.down:
                        others = [each for each in self.names if self.linked(name, each)]
                        self.boards[name].tick(others)

    def shown(self, on, of):
        """What one node's board shows of another."""
        return self.boards[on].row(of).facts

    def leader(self):
        (found,) = {self.boards[name]._engine.leader for name in self.names if name not in self.down}
        return found
