"""Converts the typed arguments and results of tasks, such as UUIDs and dataclasses, to JSON and back.

A value's class decides how it is written, and the task's annotation decides how it is read. So a message never
names a class to import. The writer reads its own JSON back, and refuses a value that has changed. It adds a
shape, a JSON description of its annotation. A reader whose annotation has another shape, as after a deploy,
first translates the JSON by the names of fields and enum members.

There are two formats. The extended one also converts paths, URLs and pydantic's times, and leaves out a model's
unset defaults. Only a value that needs it gets it.
"""
