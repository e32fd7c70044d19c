"""Provides the brokers, the pools and the connections. They need Celery, which the tests in other folders must not."""

from celery_brokers import broker, rabbitmq_url, raftq_url  # noqa: F401
from celery_pools import pool  # noqa: F401
from kombu_site import connect, node, prefix  # noqa: F401
