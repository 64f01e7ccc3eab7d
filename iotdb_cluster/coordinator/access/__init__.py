"""Access control: logins, users, roles, privileges and the audit log."""
