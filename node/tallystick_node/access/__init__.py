"""Access control: identities, their rights, and the audit log. `api/guard/` applies them to calls."""
