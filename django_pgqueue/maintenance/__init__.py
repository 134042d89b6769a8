"""Periodic promotion, expiry and pruning. All workers can run these concurrently, without a leader."""
