"""What the subcommands do, one per file. Their arguments are declared in ``jobs/cli``."""
