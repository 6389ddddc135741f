"""Starting files for ``structlearn init``: what a path holds, and a commented configuration for it."""
