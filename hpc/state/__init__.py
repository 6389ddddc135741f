"""The state of a run on one rank: its components, their saved form, and when to save it."""
