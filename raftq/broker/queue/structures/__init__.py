"""Compact containers from which the queue state machine builds its state. They know nothing of its commands.

Offsets: `ranges`, `spans`, `message_bytes`, `offset_index`. Timers: `deadlines`, `schedule`.
Rows: `integer_table`, `lazy_tuple`, and the compressed `packed_rows`.
Eviction from bounded tables: `eviction`. Saving and loading: `chunks`.
"""
