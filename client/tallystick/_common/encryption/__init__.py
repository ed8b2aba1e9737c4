"""Keys, certificates and encrypted SQLite files, and the services that keep keys. Nodes use most of it too."""
