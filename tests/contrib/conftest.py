"""Provides the brokers, and the plugin's fixtures even if the checkout's entry point is not installed."""

from celery_brokers import broker, rabbitmq_url, raftq_url  # noqa: F401
from celery_pools import pool  # noqa: F401

from raftq.contrib.pytest_plugin import raftq_client, raftq_cluster  # noqa: F401
