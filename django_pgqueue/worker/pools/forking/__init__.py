"""Fork the process pool's children where that is safe. `obstacles` decides, and `server` forks."""
