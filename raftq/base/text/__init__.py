"""Values as people type and read them, for the library, the command line and the dashboard alike.

`parsing` reads durations, sizes, choices and timestamps, `rates` reads rates, and `plurals` writes counts and lists.
`durations` writes rounded durations, and `units` refuses typed numbers whose unit is in doubt.
`commands` writes the commands that messages suggest. `going_back` has the warnings of a restore, a promotion and a
recovery. `display` escapes and cuts the text of users.
"""
