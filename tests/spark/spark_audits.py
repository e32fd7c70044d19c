"""Runs the audits without a JVM."""

from raftq.past.inventory import data_directories, local_nodes
from raftq.spark.audits.scanned_logs import read_logs
from raftq.spark.run import audit_with
from raftq.spark.task_runner import IN_PROCESS


def scanned(root):
    return read_logs(local_nodes(data_directories([root])), IN_PROCESS)


def audited(root, name, ledger=None, *, logs=None, is_complete=False):
    options = {"ledger": ledger, "ledger_is_complete": is_complete, "only": [name]}
    return audit_with(None, root, logs=logs or scanned(root), **options).audits[0]


def figures(summary):
    return summary.checked, summary.figures
