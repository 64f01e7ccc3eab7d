"""Sets of devices: matching them in the schema, naming them in requests, and the pages of rows they return."""
