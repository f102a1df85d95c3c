"""Who may call and how long calls wait: timeouts, stall reports, the guard, background threads."""
