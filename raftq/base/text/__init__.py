"""Values as people type and read them, for the library, the command line and the dashboard alike.

parsing, rates     read durations, sizes, choices, timestamps and rates
quantities         writes counts, lists and rounded durations
display            escapes and cuts the text of users
shell_commands     writes the commands that messages suggest
restore_warnings   has the warnings of a restore, a promotion and a recovery
"""
