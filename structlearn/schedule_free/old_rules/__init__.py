"""Rules 1 to 3 of `auto`, which the option `rule` selects. A training keeps the rule with which it began."""
