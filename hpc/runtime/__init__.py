"""What every process needs: user-facing errors, console output, stop signals, and reading its call stack."""
