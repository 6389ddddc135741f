"""Checks of a configuration that involve several keys, files or devices. They run before any rank starts."""
