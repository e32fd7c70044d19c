"""Reads the labels of queues that earlier releases have created."""

from typing import Final

UNKNOWN_LIFETIME: Final = "true"
"""Up to 0.8.0, the label says only that kombu has declared the queue."""
