"""A demo that freezes a worker mid-job and resumes it after its lease expires, without and with fencing."""
