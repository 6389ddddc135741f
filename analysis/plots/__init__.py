"""Figures, one kind per module, and the drawing and layout helpers that they share."""
