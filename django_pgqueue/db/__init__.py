"""Database connections, errors and notifications. Importable before the app registry is ready."""
