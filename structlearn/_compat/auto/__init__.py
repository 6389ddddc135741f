"""Rules 1 and 2 of `auto`, which the trainings that began with them keep. A new training loads none of this."""
