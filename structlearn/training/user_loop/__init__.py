"""Support for the ordinary habits of a user's loop: saving, loading, unfreezing, scheduling, and a loss of its own."""
