"""Up to version 0.4, ``tuning.json`` had only a sentence for each edge."""

import re

_CLIMB_ENDS = {"the search ended at its limit": "limit", "no trial did better than chance": "chance"}


def read_edge(sentence: str) -> dict[str, str]:
    """Return the entry of `edge_facts` for an entry of `edges`."""
    for start, kind in _CLIMB_ENDS.items():
        if sentence.startswith(start):
            return {"kind": kind, "text": sentence}
    return {"kind": "value", "name": re.split("[= ]", sentence)[0], "text": sentence}
