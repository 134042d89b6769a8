"""The worker as a process: its signals, health probes and exit, and the checks that notice when it is stuck."""
