"""The simulator's workload that uses the client as programs do, and its model.

A *program* is a new client that does several things at once, cancels some of them, and closes.

    program_load.py    starts rounds of programs, beside rival producers and an operator
    client_program.py  one client's life: its calls, their errors, its cancellations and its close
    program_model.py   the model of messages, deliveries, queues and closing

This package uses only the client's public API. A model that took a decision from the client, such as a size or
a combined outcome, would repeat the client's mistakes.
"""
