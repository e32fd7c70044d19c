"""The Spark sink: `write` and `writeStream` to a queue, without duplicates when Spark repeats work.

sink.py           the writers, and the streaming query that a write belongs to
input_rows.py     converts the columns of a DataFrame to messages
filter_check.py   finds rows that a subscription's filter rejects only for a header's type
write_fencing.py  stops the tasks of an earlier run
write_history.py  finds what earlier attempts of a write have stored, and matches rows with it
legacy.py         finds what earlier releases stored under other names
"""
