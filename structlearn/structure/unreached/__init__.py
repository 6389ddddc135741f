"""What a model does beyond its example, and which sets must stay whole for that. Begin with ``other_uses.py``."""
