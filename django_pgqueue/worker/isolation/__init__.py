"""What keeps one job from affecting the next in the same slot: connections, open blocks and process-wide settings."""
