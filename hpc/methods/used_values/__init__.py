"""The record's attribute `used_values`: what a run has chosen for the keys that its file left to structlearn.

`attribute.py` assembles it. The other modules ask what the run has built, or the function that made the choice.
They return entries by dotted key. An entry with a value counts only for a key that is `null` or `auto`, and one with a
reason for any key.
"""
