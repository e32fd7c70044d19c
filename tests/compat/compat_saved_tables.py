"""A log archive of filters and tasks with its saved tables, for the archives from release 0.7.0 on."""

from types import SimpleNamespace

from compat_seventh_services import SEVENTH_SERVICES
from compat_site import command

from raftq.embedded import Node


def analyze(spark, root, tables):
    """Returns the report on the archive, and the number of intervals that were replayed for it."""
    from raftq.spark.analysis.analyze import analyze as run

    report = run(root / "archive", tables=root / tables, spark=spark).to_map()
    return report, report.pop("intervals_replayed")


def fill(spark, root):
    """Returns the number of intervals that the release replays although it has the tables."""
    with Node(data=root / "node", groups=1) as node, node.client(timeout=60) as client:
        node.ready()
        site = SimpleNamespace(east=client, east_url=node.url)
        for name in ("filters", "typed", "unique"):
            fill_one, check_one = SEVENTH_SERVICES[name]
            check_one(site, name, fill_one(site, name))
            command(node.url, "archive", root / "archive")
    _, without_tables = analyze(spark, root, "tables")
    _, with_tables = analyze(spark, root, "tables")
    assert with_tables < without_tables
    return with_tables
