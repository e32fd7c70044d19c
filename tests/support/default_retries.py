"""The retries of a new queue that names none, for tests that compare its whole configuration."""

PAUSE_OPTIONS = {"backoff": 0.5, "max_backoff": 60}
RETRY_OPTIONS = PAUSE_OPTIONS | {"delivery_limit": 70, "implicit_limit": True}
PAUSE_CONFIG = {"backoff_us": 500_000, "max_backoff_us": 60_000_000}
RETRY_CONFIG = PAUSE_CONFIG | {"delivery_limit": 70, "implicit_limit": True}
