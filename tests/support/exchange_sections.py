"""The ``exchange`` sections under which the tests prune on several ranks."""

EXCHANGES = {
    "sync": {"name": "sync"},
    "persyn": {"name": "persyn", "tau": 7, "momentum": "mix"},
    "gossip": {"name": "gossip", "rho": 0.5},
    "gossip of slices": {"name": "gossip", "rho": 0.5, "slices": 2, "momentum": "mix", "payload": "int8"},
    "async_mean": {"name": "async_mean"},
    "easgd in step": {"name": "easgd", "tau": 3, "mode": "sync"},
    "easgd": {"name": "easgd", "tau": 3},
    "easgd, a master by itself": {"name": "easgd", "tau": 3, "master": "own"},
    "downpour": {"name": "downpour", "tau": 3},
    "downpour, a master by itself": {"name": "downpour", "tau": 3, "master": "own"},
}
