"""Carries typed values, such as UUIDs and dataclasses, as JSON.

A value decides how it is written, and an annotation decides how it is read. So a message names no class.
The writer reads its own JSON back, and refuses a value that has changed.
"""
