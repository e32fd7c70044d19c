"""Commands that send, receive and process messages."""
