"""Handles client requests on the node that receives them: checks and plans them, and sends them to group leaders."""
