"""Rules 1 to 3 of `auto`, which the trainings that began with them keep. A new training loads none of this."""
