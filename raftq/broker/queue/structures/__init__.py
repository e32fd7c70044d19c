"""Compact containers from which the queue state machine builds its state. They know nothing of its commands.

Offsets: `ranges`, `spans`, `message_bytes`, `offset_index`. Timers: `deadlines`, `schedule`.
Rows: `table`, `pages`. Compressed rows: `packed_rows`, `integer_rows`, `span_rows`.
Eviction from bounded tables: `eviction`, `holdings`. Saving and loading: `chunks`, `deferred`, `combined`.
"""
