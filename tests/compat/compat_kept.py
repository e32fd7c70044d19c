"""A node with kept files, its log archive and its backup, for the archives from release 0.5.0 on."""

from types import SimpleNamespace

import compat_aged
from compat_fifth_services import check_indexed, fill_indexed
from compat_site import command, numbered

from raftq.embedded import Node

COUNTED = numbered(range(9_000))
"""More messages than the key index holds in memory, so that it has a file."""
COUNTERS = numbered(range(9))


def fill(root):
    """Returns what `check` needs, and the span and digest that the release's audit finds for the log archive."""

    def archive():
        [report] = command(node.url, "archive", root / "archive")
        assert report["gaps"] == 0

    with compat_aged.small_files(), Node(data=root / "node", groups=1) as node:
        node.ready()
        with node.client(timeout=60) as client:
            versions = fill_indexed(SimpleNamespace(east=client), "indexed")
            settled = compat_aged.fill(client, node.url, "aged", after_round=archive)
            client.create_queue("counted", retain="log", index_keys=True, compression="zstd")
            client.send_many("counted", COUNTED, keys=COUNTERS * 1_000)
        command(node.url, "backup", "create", root / "backup")
        archive()
        node.kill()
    [report] = command("", "audit", root / "archive")  # It saves its results in the archive.
    [proven] = report["archive"]["proven"]
    return {"settled": settled, "versions": versions, "proven": proven, "digest": report.get("digest")}


def check(client, kept):
    """Checks the queues of `fill`, or their copies."""
    compat_aged.check(client, "aged", kept["settled"])
    check_indexed(SimpleNamespace(east=client), "indexed", kept["versions"])
    for first, key in enumerate(COUNTERS):
        found = client.read_key("counted", key)
        assert [each.body for each in found.messages] == COUNTED[first :: len(COUNTERS)]
