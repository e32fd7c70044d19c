"""The dashboard's page of one subscription.

    page     the list of its sections, and what they all show
    section  what a section consists of

Each other module is a section, with a template of its name in `templates/subscription`.
"""
