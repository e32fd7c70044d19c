"""The simulator's workload that uses the client as programs do, and its model.

A *program* is a new client that does several things at once, cancels some of them, and closes.

    program_load.py    starts rounds of programs, beside rival producers and an operator
    client_program.py  one client's life: its calls, their errors, its cancellations and its close
    program_model.py   the model of messages, deliveries, queues and closing

This package uses only the client's public API. A model that took a decision from the client, such as a size or
a combined outcome, would repeat the client's mistakes.

The rules:

- Values: Bodies, keys, headers, timestamps and labels are stored as given. A message is stored once, where its
  receipt says, and in the order of its key.
- Outcomes: Nothing is stored or acknowledged after `not_applied`. Appends and transactions are atomic.
- Errors: A call fails only because of a fault, a close or its own arguments. No call hangs, or gets another's
  cancellation.
- Settling: A nack after a consumer's ack is refused.
- `close`: It raises if, and only if, a failure is left to report, and leaves no pending message, task or connection.
  Each producer's warning counts the failures that no `flush` has raised.
- Metadata: A queue that exists throughout a call is found, and its messages are not diverted. Only an append that its
  deleted predecessor may have stored can fail. Outside an outage, a listing is current.
- `is_lost`: It is true within a visibility timeout after another consumer got the message, and then `cancel_if_lost`
  ends its block. The restart of one node does not cause it.
- Named producers: Of those that open one name, exactly one can write, to every partition.

With `--with-programs`, the whole run counts as an outage, so listings, open connections and errors of availability
are not checked. Blocking, federated and embedded clients are not covered.
"""
