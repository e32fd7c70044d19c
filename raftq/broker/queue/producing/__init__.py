"""How a batch of messages enters a partition.

`admit` validates a publish on the leader, before it enters the log. It also sees every other command, and limits
the work in flight and the size of the state with `admission_budgets`. `publish` then applies the batch on every
replica, with `delivery_options`, `filtering` and `consuming.overflow`.
"""
