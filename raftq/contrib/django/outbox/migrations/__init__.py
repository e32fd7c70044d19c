"""The migrations of the outbox. A released one must never change."""
