"""Trial runs that write no checkpoint: --dry-run, --find-lr and the doctor's speed estimates."""
