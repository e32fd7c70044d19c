"""Accounts for every stored message of every subscription, with code that shares no decision with the broker.

The package is pure: it reads no file and no clock. Audits, the analysis and the simulator use it.

| module | job |
|---|---|
| `balance` | a subscription's balance, and its forms as JSON, text and HTML |
"""
