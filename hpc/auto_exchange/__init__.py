"""``exchange.name: auto``: measure the link, the step and the codecs before the first step, and keep the choice."""
