"""Provides the plugin's fixtures even if the checkout's entry point is not installed."""

from raftq.contrib.pytest_plugin import raftq_client, raftq_cluster  # noqa: F401
