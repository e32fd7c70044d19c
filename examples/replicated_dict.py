"""Three copies of this program form a raftq cluster, and each keeps the same dictionary in memory.

Start it in three terminals, as a, b and c:

    python examples/replicated_dict.py a 127.0.0.1:7400 a=127.0.0.1,b=127.0.0.2,c=127.0.0.3

The arguments are the copy's name, its address for clients, and the seeds. b listens at 127.0.0.2:7400.
Then type `set KEY VALUE`, `get KEY`, `delete KEY` or `increment KEY`. Any two copies keep working,
and one that was killed catches up when you start it again.
"""

import json
import sys
from contextlib import suppress

import raftq
from raftq.embedded import Node

LOG = "dict"


class ReplicatedDict:
    """The result of applying a log of changes in order. Use it from one thread.

    The log keeps only each key's last change, so it grows with the keys and not with the writes.
    """

    def __init__(self, client: raftq.Client) -> None:
        client.create_queue(LOG, index_keys=True, keep_last=1)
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
        """Writes a null. A replica that has the old value would never notice `delete_key`."""
        self._write(key, None)

    def increment(self, key: str) -> int:
        while True:
            value = int(self.get(key) or 0) + 1
            with suppress(raftq.Conflict):  # Another replica wrote first: read again.
                self._write(key, str(value), expected_offset=self._position)
                return value

    def _write(self, key: str, value: str | None, expected_offset: int | None = None) -> None:
        change = json.dumps([key, value]).encode()
        self._client.append(LOG, [change], keys=[key.encode()], expected_offset=expected_offset)

    def _catch_up(self) -> None:
        with self._client.reader(LOG, start=self._position, follow=False) as reader:
            for message in reader:
                key, value = json.loads(message.body)
                if value is None:
                    self._items.pop(key, None)
                else:
                    self._items[key] = value
            self._position = reader.positions[0]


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
        case _:
            raise ValueError("type set KEY VALUE, get KEY, delete KEY or increment KEY")
    return "ok"


def main(name: str, listen: str, seeds: str) -> None:
    with Node(name, data=f"data/{name}", listen=listen, seeds=seeds) as node:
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
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
