"""The parts of the training loop. Every run takes ``step.py``; the others serve only some configurations."""
