"""Sending messages: batching, ordered retries and receipts.

- `outgoing`: encodes a call's messages, and defines the batch that they fill.
- `producer`: `Producer`, which fills batches. `send_queue`: sends and retries one partition's batches in order.
- `batch_splitting`: divides the input of `send_many`, or a refused batch, into batches.
- `direct_sends`: sends single messages on the thread of a blocking caller.
- `producer_identity`: producer id, epoch and sequence.
- `receipts`: the results. `submit_failures`: reports the errors of submitted messages.
"""
