"""How the runs of earlier releases read their data. A run keeps its reading, to resume on the same samples."""
