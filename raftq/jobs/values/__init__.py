"""Carries typed values, such as UUIDs and dataclasses, as JSON.

A value decides how it is written, and an annotation decides how it is read. So a message imports no class.
The writer reads its own JSON back, and refuses a value that has changed. It adds the shape of its annotation,
and a reader with another shape translates the JSON by names first.

The basic format is that of release 0.7.0. The extended one also converts paths, URLs and pydantic's times, and
leaves out a model's unset defaults. Only a value that needs it gets it, because that release cannot read it.
"""
