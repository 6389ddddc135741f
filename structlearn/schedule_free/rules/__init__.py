"""The rule by which `auto` chooses its rates, and the interface through which its step hook asks it."""
