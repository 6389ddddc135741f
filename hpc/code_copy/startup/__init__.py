"""The folder that a run puts on the path of its Python subprocesses. It must hold no other module."""
