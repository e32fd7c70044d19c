"""Calls of tasks as messages, for applications and for the tools that have no application's code.

format  a call of a task as a message, and its priority as a level
ids     the id of a job
"""
