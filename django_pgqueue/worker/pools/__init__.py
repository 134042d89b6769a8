"""The thread and process pools that run jobs for the worker loop. `base` defines their interface."""
