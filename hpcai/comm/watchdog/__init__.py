"""The timeout of waits, and the watchdog that finds out which rank is late and what it is doing."""
