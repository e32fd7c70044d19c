"""Three copies of this program form a raftq cluster, and each keeps the same dictionary in memory.

Start it in three terminals, as a, b and c:

    python examples/replicated_dict.py a a=127.0.0.1:7501,b=127.0.0.1:7502,c=127.0.0.1:7503

Then type `set KEY VALUE`, `get KEY`, `delete KEY`, `increment KEY` or `snapshot`. Any two copies
keep working, and one that was killed catches up when you start it again.
"""

import json
import sys
from contextlib import suppress

import raftq
from raftq.embedded import Node

CHANGES, SNAPSHOTS = "dict.changes", "dict.snapshots"
STATE = b"state"


class ReplicatedDict:
    """The result of applying a log of changes in order. Use it from one thread."""

    def __init__(self, client: raftq.Client) -> None:
        client.create_queue(CHANGES, retain="log")
        client.create_queue(SNAPSHOTS, retain="log", index_keys=True, colocate_with=CHANGES)
        self._client = client
        self._items: dict[str, str] = {}
        self._position = 0  # The offset of the next change to apply.

    def get(self, key: str) -> str | None:
        """Sees every write that has returned, on any replica."""
        self._catch_up()
        return self._items.get(key)

    def set(self, key: str, value: str) -> None:
        self._write(key, value)

    def delete(self, key: str) -> None:
        self._write(key, None)

    def increment(self, key: str) -> int:
        while True:
            value = int(self.get(key) or 0) + 1
            with suppress(raftq.Conflict):  # Another replica wrote first: read again.
                self._write(key, str(value), expected_offset=self._position)
                return value

    def snapshot(self) -> int:
        """Save the dictionary, which must fit in a message, and free the changes behind it."""
        while True:
            version = self._restore()
            self._catch_up()
            body = json.dumps([self._position, self._items]).encode()
            # The condition keeps a slow replica from replacing a newer snapshot.
            with suppress(raftq.Conflict):
                [saved] = self._client.append(
                    SNAPSHOTS, [body], keys=[STATE], expected_versions={STATE: version}
                )
                break
        self._client.trim(CHANGES, before=self._position)
        self._client.trim(SNAPSHOTS, before=saved.offset)
        return self._position

    def _write(self, key: str, value: str | None, expected_offset: int | None = None) -> None:
        change = json.dumps([key, value]).encode()
        self._client.append(CHANGES, [change], expected_offset=expected_offset)

    def _catch_up(self) -> None:
        while True:
            try:
                with self._client.reader(CHANGES, start=self._position, follow=False) as reader:
                    for message in reader:
                        self._apply(*json.loads(message.body))
                        self._position = message.offset + 1
                return
            except raftq.OffsetOutOfRange:  # The next changes were trimmed.
                missing = self._position
                self._restore()
                if self._position == missing:
                    raise

    def _apply(self, key: str, value: str | None) -> None:
        if value is None:
            self._items.pop(key, None)
        else:
            self._items[key] = value

    def _restore(self) -> int | None:
        """Load the latest snapshot if it is ahead of this replica, and return its version."""
        latest = self._client.read_key(SNAPSHOTS, STATE, reverse=True, limit=1)
        for message in latest.messages:
            position, items = json.loads(message.body)
            if position > self._position:
                self._position, self._items = position, items
        return latest.version


def run(replica: ReplicatedDict, line: str) -> object:
    match line.strip().split(maxsplit=2):
        case ["set", key, value]:
            replica.set(key, value)
        case ["delete", key]:
            replica.delete(key)
        case ["get", key]:
            return replica.get(key)
        case ["increment", key]:
            return replica.increment(key)
        case ["snapshot"]:
            return replica.snapshot()
        case _:
            raise ValueError("type set KEY VALUE, get KEY, delete KEY, increment KEY or snapshot")
    return "ok"


def main(name: str, addresses: str) -> None:
    members = dict(member.split("=") for member in addresses.split(","))
    with Node(name, data=f"data/{name}", members=members) as node:
        node.ready(seconds=None)  # The first start needs all three.
        with node.client() as client:
            replica = ReplicatedDict(client)
            print("ready at", node.url, flush=True)
            for line in sys.stdin:
                try:
                    print(run(replica, line), flush=True)
                except (raftq.RaftqError, ValueError) as error:
                    print("error:", error, flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
