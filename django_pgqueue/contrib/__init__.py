"""Optional integrations. The rest of the package does not import them."""
