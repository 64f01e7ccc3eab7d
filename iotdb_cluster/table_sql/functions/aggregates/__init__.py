"""The aggregate functions, each with the steps by which the data groups can compute a part of it."""
