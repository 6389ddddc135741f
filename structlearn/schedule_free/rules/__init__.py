"""The rules by which `auto` chooses its rates. A new training takes the last one, and a begun one keeps its own."""
