"""What happened to one job and what it waits for, for `jobs explain` and the admin. Begin reading at `explain`."""
