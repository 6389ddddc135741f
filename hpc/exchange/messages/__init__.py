"""Messages between ranks: their contents and format, their transports, and the agreement on pauses."""
