"""The simulator's workload that uses the client as programs do, and its model.

A *program* is a new client that does several things at once, cancels some of them, and closes.

    load.py        starts rounds of programs, and reads back what they have stored
    activities.py  what a program does with its client
    rivals.py      instances that open one named producer
    operator.py    creates, recreates and limits the queues
    program.py     one client's life: its calls, their errors, its cancellations and its close
    closing.py     the model of `submit`, `flush` and `close`
    model.py       the model of messages, deliveries and queues
    arguments.py   overwrites the mutable arguments of a call

This package uses only the client's public API. A model that took a decision from the client, such as a size or
a combined outcome, would repeat the client's mistakes.
"""
