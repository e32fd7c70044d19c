"""The data of every release passes the audits that replay it, and its rows add up."""

import pytest
from compat_archive import unpack
from compat_processes import HERE

from raftq.spark.audits.lifecycle import REPLAYED
from raftq.spark.run import audit


@pytest.mark.parametrize("packed", sorted(HERE.glob("data-*.tar.xz")), ids=lambda path: path.name)
def test_released_data_is_accounted_for(packed, tmp_path):
    unpack(packed, tmp_path)
    nodes = sorted({group.parent for group in tmp_path.rglob("group-*") if any(group.glob("*.log"))})
    assert nodes
    for node in nodes:
        report = audit(node, only=REPLAYED, engine="in-process", allow_partial=True)
        assert report.violations == 0, (node, report.finding_lines())
        assert not any(each.unexplained or each.unchecked < 0 for each in report.balance), node
