"""Simulates the recorded consumers during `raftq replay --consumers`, to show how more or fewer would fare.

A slot handles one message at a time. A message's script says how long each of its attempts occupies a
slot, and how it ends. One task publishes a queue and plays all its subscriptions. So no task waits for
another, and a replay ends however few of them Spark runs at a time.

    recorded_attempts.py  reads the recorded attempts on Spark, and sends them to the tasks
    handling_times.py     estimates when each attempt reached a handler, and how long that took
    scripts.py            turns a message's attempts into its script
    replay_target.py      checks the target, gives it the subscriptions, and divides its queues among the tasks
    played_consumers.py   runs the publisher and the slots, on an executor
    consumer_slots.py     a subscription's slots, which handle messages as their scripts say
"""
