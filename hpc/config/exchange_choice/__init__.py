"""What each exchange costs, and which one to take. ``exchange.name: auto`` and ``structlearn forecast`` share it."""
