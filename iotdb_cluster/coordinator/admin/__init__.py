"""Administrative statements, such as FLUSH, KILL QUERY and LOAD CONFIGURATION."""
