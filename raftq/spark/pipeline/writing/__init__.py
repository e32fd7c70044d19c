"""The sink: `write` and `writeStream` to a queue.

sink.py             the writers
write_history.py    finds what earlier attempts of a write have stored
stored_rows.py      matches rows with those messages
compat.py           finds the producers of release 0.2.0
"""
