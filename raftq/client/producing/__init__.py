"""Sending messages: batching, ordered retries and receipts.

- `encoding`: takes a call's arguments. `failures`: reports the errors of submitted messages.
- `producer`: `Producer`, which fills batches. `many`: splits the input of `send_many` into batches.
- `outgoing`: one batch. `send_queue`: sends and retries one partition's batches in order.
- `refusals`: finds the messages at fault in a refused batch.
- `limit_lookups`: keeps calls in order while the size limit is looked up.
- `direct`: sends single messages on the thread of a blocking caller.
- `identity`: producer id, epoch and sequence. `receipts`: the results.
- `response_time`: how long a send queue's responses take.
- `lifetimes`: warns of a message that expires before it is due.
"""
